"""Starts and kills beats as subprocesses."""

import json
import signal
import subprocess
import sys
from dataclasses import dataclass, field

from tests.coord_celery.conftest import Shop
from tests.coord_celery.queued import published
from tests.support.waiting import until


@dataclass
class Beats:
    """Beat processes that share one schedule, whose only entry is due every `every` seconds."""

    shop: Shop
    every: float
    task: str = "follow"
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def start(self, *command, dies="never 0", signum=signal.SIGKILL):
        log = self.shop.directory / f"beat{len(self.processes)}.log"
        schedule = {"tick": {"task": f"tests.coord_celery.shop.{self.task}", "schedule": self.every, "args": [None]}}
        environment = {**self.shop.environment, "BEAT_SCHEDULE": json.dumps(schedule), "BEAT_CATCH_UP": "all"}
        environment |= {"BEAT_DIES": dies, "BEAT_SIGNAL": signum.name}
        program = [sys.executable, "-m", "celery", "-A", "tests.coord_celery.beats", *(command or ("beat",))]
        with log.open("wb") as output:
            process = subprocess.Popen(
                [*program, "--scheduler", "coord", "-l", "info"], stdout=output, stderr=subprocess.STDOUT, env=environment
            )
        self.processes.append(process)
        return process

    def wait_killed(self, *victims):
        """Wait until these beats have killed themselves, in any order.  End each one's session, so that the next beat leads."""
        left = set(victims)
        while left:
            dead = until(lambda: {each for each in left if each.poll() is not None}, "a beat dies", timeout_s=120, poll_s=0.05)
            assert {each.returncode for each in dead} == {-signal.SIGKILL}
            self.shop.end_sessions(*dead)
            left.difference_update(dead)

    def election(self):
        return self.shop.client.election("/celery/beat/shop")

    def leader(self):
        """Return the pid of the beat that leads."""
        leader = self.election().leader()
        return leader and leader.owner.pid

    def wait_for_candidates(self, number):
        """Wait until the election has `number` candidates, including the leader."""
        until(
            lambda: self.leader() and 1 + len(self.election().candidates()) == number,
            f"{number} beats stand in the election",
            poll_s=0.1,
        )

    def wait_published(self, more):
        """Wait until `more` further due times have been published."""
        number = len(published(self.shop)) + more
        until(lambda: len(published(self.shop)) >= number, f"{more} more due times are published", poll_s=0.1)

    def assert_complete(self):
        """Assert that every due time was published once."""
        found = published(self.shop)
        times = list(found)
        assert times == list(range(times[0], times[-1] + 1, round(self.every * 1000)))
        assert [len(ids) for ids in found.values()] == [1] * len(found)
