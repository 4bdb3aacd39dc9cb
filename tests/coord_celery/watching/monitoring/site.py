"""The app of `incidents.py`, with real workers and a Redis of its own."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from html import unescape

from tests.coord_celery.processes import with_our_path
from tests.coord_celery.watching.monitoring.incidents import make_app
from tests.support.programs import program
from tests.support.waiting import until

FINE = "No problem found"


class Site:
    def __init__(self, directory, url, console):
        self.directory, self.url, self.console, self._processes = directory, url, console, []
        self.app = make_app(directory, url)
        self.start_redis()

    def start(self, *command, **options):
        environment = with_our_path(INCIDENTS_DIRECTORY=str(self.directory), INCIDENTS_URL=self.url, TMPDIR=str(self.directory))
        with open(self.directory / f"{len(self._processes)}.log", "w") as log:
            options = {"stdout": log, "stderr": log, "env": environment, "start_new_session": True} | options
            self._processes.append(subprocess.Popen(command, **options))
        return self._processes[-1]

    def start_redis(self):
        path = self.directory / "redis.sock"
        self.redis = self.start(program("redis-server"), "--port", "0", "--unixsocket", str(path), "--save", "")
        until(path.exists, "Redis listens")

    def celery(self, *words):
        return self.start(sys.executable, "-m", "celery", "-A", "tests.coord_celery.watching.monitoring.incidents", *words)

    def worker(self, name, *options):
        return self.celery("worker", "-n", name, "--without-mingle", "--without-gossip", "--without-heartbeat", "-c", "2", *options)

    def runs(self, name):
        log = self.directory / "runs"
        return log.read_text().split().count(name) if log.exists() else 0

    def wait_for(self, text):
        seen = []
        try:
            until(lambda: seen.append(self.console.worst()) or text in seen[-1][1], f"the worst problem has {text!r}", poll_s=0.3)
        except AssertionError as error:
            raise AssertionError(f"{error}: {seen[-1]}") from error

    def press(self, text, page="/", **form):
        """Follow the first link with this text, and confirm its action."""
        pattern = rf'href="([^"]+)">{text}…'
        link = unescape(until(lambda: re.search(pattern, self.console.get(page).html), f"{page} offers {text}", poll_s=0.3)[1])
        assert self.console.get(link).status == 200
        answer = self.console.post(link, reason=f"test {text}", **form)
        assert answer.status == 303, answer.text
        assert f"test {text}" in self.console.get("/events").text

    def close(self):
        for process in reversed(self._processes):
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate()
        self.app.coord_link.close()
        self.app.close()
