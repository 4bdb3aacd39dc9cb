"""`coord elect`, `coord elections` and `coord group` against a real cluster."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import coord_core
from coord_core.cli.exits import Exit
from tests.support.dev_cluster import TIMEOUT_S, Dev, coord, coord_in_process, retry_until_answered, running
from tests.support.waiting import until

#: A script that prints its epoch and pid, ignores SIGTERM, and keeps running.
IGNORES_SIGTERM = "trap '' TERM; echo $COORD_EPOCH $$; while :; do sleep 0.05; done"
SLEEPS = "echo $COORD_EPOCH $$; exec sleep 600"


def electing(cluster: Dev, name: str, script: str, ttl: str = "1m") -> Any:
    return running(cluster, "elect", name, "--ttl", ttl, "--", "sh", "-c", script)


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, process.stderr.read() if process.stderr else ""
    return line.strip()


def numbers_of(process: subprocess.Popen[str]) -> list[int]:
    return [int(word) for word in line_of(process).split()]


def elect(cluster: Dev, name: str, *command: str, more: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
    return coord("--url", cluster.url, "elect", name, *more, "--", *command)


def show(cluster: Dev, name: str) -> dict[str, Any]:
    found = coord("--url", cluster.url, "elections", "show", name, "-o", "json")
    assert found.returncode == 0, found.stderr
    document: dict[str, Any] = json.loads(found.stdout)
    return document


@pytest.mark.more
def test_command_gets_its_election_name_and_rising_epochs(cluster: Dev) -> None:
    epochs = []
    for _ in range(2):
        found = elect(cluster, "/elect/env", "sh", "-c", "echo $COORD_ELECTION_NAME $COORD_EPOCH $COORD_URL; exit 5")
        assert found.returncode == 5
        name, epoch, url = found.stdout.split()
        assert name == "/elect/env"
        assert url.startswith(cluster.url)
        epochs.append(int(epoch))
    assert epochs[0] < epochs[1]


@pytest.mark.more
def test_candidate_not_elected_in_time_exits_with_75_and_names_the_leader(cluster: Dev) -> None:
    with electing(cluster, "/elect/busy", SLEEPS) as leader:
        numbers_of(leader)
        found = retry_until_answered(lambda: elect(cluster, "/elect/busy", "true", more=("--wait", "100ms")))
        assert found.returncode == Exit.NOT_ACQUIRED
        assert f"is led by sh (pid {leader.pid} on " in found.stderr
        assert show(cluster, "/elect/busy")["candidates"] == [], "who gave up stands no more"


@pytest.mark.more
def test_next_candidate_leads_at_once_when_the_command_ends(cluster: Dev) -> None:
    """It does not wait for the TTL of an hour."""
    with electing(cluster, "/elect/next", SLEEPS, ttl="1h") as leader:
        first, _ = numbers_of(leader)
        with electing(cluster, "/elect/next", SLEEPS) as second:
            until(lambda: len(show(cluster, "/elect/next")["candidates"]) == 1, what="the second waiting")
            leader.terminate()
            assert numbers_of(second)[0] > first


@pytest.mark.slow
def test_dead_or_frozen_leaders_command_is_killed_before_another_leads(cluster: Dev) -> None:
    """This includes a command that ignores SIGTERM."""
    with electing(cluster, "/elect/stopped", IGNORES_SIGTERM, ttl="3s") as leader:
        _, command = numbers_of(leader)
        # Print the process state of the first leader's command.  Once killed, that command stays a zombie until the stopped leader
        # gets SIGCONT.
        look = f"cut -d ' ' -f 3 /proc/{command}/stat || echo gone; exec sleep 60"
        with electing(cluster, "/elect/stopped", look) as second:
            until(lambda: len(show(cluster, "/elect/stopped")["candidates"]) == 1, what="the second waiting")
            leader.send_signal(signal.SIGSTOP)
            assert line_of(second) in ("Z", "gone")


@pytest.mark.more
def test_leadership_transfer_ends_the_command_with_76(cluster: Dev) -> None:
    with electing(cluster, "/elect/transfer", SLEEPS) as leader:
        first, _ = numbers_of(leader)
        with electing(cluster, "/elect/transfer", SLEEPS) as second:
            until(lambda: len(show(cluster, "/elect/transfer")["candidates"]) == 1, what="the second waiting")
            found = coord("--url", cluster.url, "elections", "transfer", "/elect/transfer")
            assert found.returncode == 0, found.stderr
            assert numbers_of(second)[0] > first
            assert leader.wait(TIMEOUT_S) == Exit.LEASE_LOST


@pytest.mark.more
def test_command_of_a_replaced_leader_has_ended_before_the_next_one_starts(cluster: Dev) -> None:
    """This includes a command that ignores SIGTERM."""
    with electing(cluster, "/elect/replaced", IGNORES_SIGTERM, ttl="15s") as leader:
        _, command = numbers_of(leader)
        look = f"cut -d ' ' -f 3 /proc/{command}/stat || echo gone; exec sleep 60"
        with electing(cluster, "/elect/replaced", look) as second:
            until(lambda: len(show(cluster, "/elect/replaced")["candidates"]) == 1, what="the second waiting")
            found = coord("--url", cluster.url, "elections", "transfer", "/elect/replaced")
            assert (found.returncode, "waiting until" in found.stderr, f"(pid {second.pid} on " in found.stderr) == (0, True, True)
            assert line_of(second) in ("Z", "gone")


@pytest.mark.more
def test_hook_of_a_replaced_leader_has_ended_before_the_next_one_leads(cluster: Dev, tmp_path: Path) -> None:
    """As when Airflow moves to another machine: the old scheduler stops before the new one starts."""
    said = tmp_path / "said"
    hooks = ("--on-elected", f"sh -c 'echo up >> {said}'", "--on-lost", f"sh -c 'sleep 1; echo down >> {said}'")
    with running(cluster, "elect", "/elect/moved", *hooks):
        until(said.exists, what="the hook of election")
        with running(cluster, "elect", "/elect/moved", *hooks):
            until(lambda: len(show(cluster, "/elect/moved")["candidates"]) == 1, what="the second waiting")
            assert coord("--url", cluster.url, "elections", "transfer", "/elect/moved").returncode == 0
            until(lambda: said.read_text().count("up") == 2, what="the second leading")
            assert said.read_text().split() == ["up", "down", "up"]


@pytest.mark.more
def test_watch_prints_every_leader_starting_with_the_current_one(cluster: Dev) -> None:
    with running(cluster, "elect", "/elect/watch", "--watch", "-o", "jsonl") as watch:
        assert json.loads(line_of(watch))["leader"] is None
        elect(cluster, "/elect/watch", "true")
        told = [json.loads(line_of(watch))["leader"] for _ in range(2)]
        assert told[0]["label"] == "true"
        assert told[1] is None
        watch.terminate()
        assert watch.wait(TIMEOUT_S) == 128 + signal.SIGTERM


@pytest.mark.more
def test_hooks_run_when_leadership_is_gained_and_lost(cluster: Dev, tmp_path: Path) -> None:
    said = tmp_path / "said"
    say = f"sh -c 'echo {{}} $COORD_EPOCH >> {said}'"
    hooks = ("--on-elected", say.format("up"), "--on-lost", say.format("down"))
    with running(cluster, "elect", "/elect/hooks", *hooks), coord_core.connect(cluster.url) as client:
        election = client.election("/elect/hooks")
        until(lambda: said.exists() and said.read_text().count("\n") == 1, what="the hook of election")
        election.enter()
        election.transfer()
        until(lambda: said.read_text().count("\n") == 2, what="the hook of loss")
        words = [line.split() for line in said.read_text().splitlines()]
        assert [word for word, _ in words] == ["up", "down"]
        assert words[0][1] == words[1][1]


@pytest.mark.more
def test_on_lost_hook_of_a_terminated_leader_ends_before_another_leads(cluster: Dev, tmp_path: Path) -> None:
    """Whatever --on-elected has started is stopped by then."""
    said = tmp_path / "said"
    hooks = ("--on-elected", f"sh -c 'echo up >> {said}'", "--on-lost", f"sh -c 'sleep 0.3; echo down >> {said}'")
    with running(cluster, "elect", "/elect/ended", *hooks) as leader, coord_core.connect(cluster.url) as client:
        until(said.exists, what="the hook of election")
        next_one = client.election("/elect/ended").enter()
        leader.terminate()
        assert next_one.wait_elected(TIMEOUT_S) is not None
        assert said.read_text() == "up\ndown\n"
        assert leader.wait(TIMEOUT_S) == 128 + signal.SIGTERM
        assert said.read_text() == "up\ndown\n"


def test_leadership_is_not_transferred_without_another_candidate(cluster: Dev) -> None:
    """This is not a usage error."""
    with coord_core.connect(cluster.url) as client:
        client.election("/elect/alone").enter()
        found = coord("--url", cluster.url, "elections", "transfer", "/elect/alone")
        assert (found.returncode, "nobody else" in found.stderr) == (Exit.NOT_FOUND, True)


def test_leadership_is_not_transferred_to_a_dead_candidate(cluster: Dev) -> None:
    with coord_core.connect(cluster.url) as client, coord_core.connect(cluster.url) as dead:
        for each in (client, dead):
            each.election("/elect/dead").enter()
        dead.abandon()
        found = coord("--url", cluster.url, "elections", "transfer", "/elect/dead")
        assert (found.returncode, "shows a sign of life" in found.stderr) == (Exit.NOT_FOUND, True)


@pytest.mark.parametrize(
    "words",
    [
        ("elect", "/e"),
        ("elect", "/e", "--watch", "--", "true"),
        ("elect", "/e", "--watch", "--on-lost", "true"),
        ("elect", "/e", "--on-lost", "true", "--wait", "1s"),
        ("elect", "/e", "--on-elected", "true", "--", "true"),
    ],
)
def test_options_that_do_not_go_together_are_refused(cluster: Dev, words: tuple[str, ...]) -> None:
    assert coord_in_process("--url", cluster.url, *words).returncode == Exit.USAGE


@pytest.mark.parametrize("hook", ["logger it's over", ""])
@pytest.mark.parametrize("words", [("elect", "/e"), ("airflow-agent", "--election", "/e", "--member", "eu")])
def test_invalid_hook_command_is_refused_at_once(cluster: Dev, words: tuple[str, ...], hook: str) -> None:
    """The error must not wait until leadership is lost."""
    found = coord_in_process("--url", cluster.url, *words, "--on-elected", "true", "--on-lost", hook)
    assert (found.returncode, "'--on-lost'" in found.stderr) == (Exit.USAGE, True)


def test_election_without_candidates_is_not_found(cluster: Dev) -> None:
    for words in (("show", "/elect/nobody"), ("transfer", "/elect/nobody")):
        assert coord("--url", cluster.url, "elections", *words).returncode == Exit.NOT_FOUND


@pytest.mark.more
def test_member_joins_is_listed_watched_and_leaves_with_its_process(cluster: Dev) -> None:
    with running(cluster, "group", "watch", "/group/g", "-o", "jsonl") as watch:
        assert watch.stderr is not None
        assert "watching" in watch.stderr.readline()
        with running(cluster, "group", "join", "/group/g", "--metadata", "queue=mail", "--id", "me") as member:
            assert json.loads(line_of(watch))["change"] == "joined"
            rows = json.loads(coord("--url", cluster.url, "group", "ls", "/group/g", "-o", "json").stdout)["members"]
            assert [(row["metadata"], row["label"], row["pid"]) for row in rows] == [("queue=mail", "me", member.pid)]
            assert member.stderr is not None
            assert "joined" in member.stderr.readline()  # a signal before this would cancel the join, with another reason
            member.terminate()
            assert member.wait(TIMEOUT_S) == 128 + signal.SIGTERM
        left = json.loads(line_of(watch))
        assert (left["change"], left["label"], left["reason"]) == ("left", "me", "closed")
    assert coord("--url", cluster.url, "group", "ls", "/group/g", "-o", "plain").stdout == ""


@pytest.mark.more
def test_group_membership_lasts_while_the_command_runs(cluster: Dev) -> None:
    """The command finds itself in the group.  Afterwards the member is removed, and the exit code is returned."""
    script = 'echo $COORD_GROUP_NAME $COORD_MEMBER; "$0" -m coord_core.cli.main -o plain group ls /group/c; exit 5'
    found = coord("--url", cluster.url, "group", "join", "group/c", "--metadata", "m", "--", "sh", "-c", script, sys.executable)
    assert found.returncode == 5, found.stderr
    (name, number), row = (line.split() for line in found.stdout.splitlines())
    assert name == "/group/c"
    assert [row[at] for at in (0, 3, 4)] == [number, "sh", "m"]
    assert coord("--url", cluster.url, "group", "ls", "/group/c", "-o", "plain").stdout == ""


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("words", [("lock",), ("elect",), ("group", "join")])
def test_token_can_come_from_a_pipe(cluster: Dev, words: tuple[str, ...]) -> None:
    """As in `--token-file <(pass coord)`.  It can be read only once."""
    options = ("--url", cluster.url, "--token-file", "/dev/stdin")
    found = coord(*options, *words, "/piped", "--", "true", input="a token that this cluster does not need")
    assert found.returncode == 0, found.stderr


@pytest.mark.more
def test_elections_and_groups_are_listed(cluster: Dev) -> None:
    with electing(cluster, "/elect/listed/one", SLEEPS) as leader, running(cluster, "group", "join", "/group/listed") as member:
        epoch, _ = numbers_of(leader)
        rows = json.loads(coord("--url", cluster.url, "elections", "ls", "/elect/listed/", "-o", "json").stdout)["elections"]
        found = [(row["name"], row["epoch"], row["pid"], row["candidates"]) for row in rows]
        assert found == [("/elect/listed/one", epoch, leader.pid, 0)]
        assert member.stderr is not None
        assert "member" in member.stderr.readline()
        groups = json.loads(coord("--url", cluster.url, "group", "ls", "-o", "json").stdout)["groups"]
        assert {"name": "/group/listed", "members": 1} in groups


@pytest.mark.more
def test_operator_removes_a_member_by_its_label(cluster: Dev) -> None:
    """`coord group join` exits, and prints why."""
    with running(cluster, "group", "join", "/group/removed", "--id", "h1") as member:
        until(lambda: coord("--url", cluster.url, "group", "ls", "/group/removed", "-o", "plain").stdout != "", what="a member")
        assert coord("--url", cluster.url, "group", "remove", "/group/removed", "h2").returncode == Exit.NOT_FOUND
        found = coord("--url", cluster.url, "group", "remove", "/group/removed", "h1")
        assert (found.returncode, found.stderr) == (0, "removed member h1 from /group/removed\n")
        assert member.wait(TIMEOUT_S) == Exit.LEASE_LOST
