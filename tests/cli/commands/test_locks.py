"""`coord locks`, `coord sessions` and `coord lock -N` as processes, against real nodes."""

import json
import re
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coord_core
from coord_core.cli.commands.locks import _format_order
from coord_core.cli.exits import Exit
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import LockClosure, LockParty, LockState
from coord_core.types import AttachmentId, FencingToken, SessionId
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, coord, retry_until_answered
from tests.support.waiting import until


@pytest.fixture
def client(cluster: Dev) -> Iterator[coord_core.Client]:
    with coord_core.connect(cluster.url, label="holder") as client:
        yield client


def ask(cluster: Dev, *words: str) -> Any:
    found = coord("--url", cluster.url, "-o", "json", *words)
    assert found.returncode == 0, found.stderr
    return json.loads(found.stdout)


def waiting(client: coord_core.Client, path: str, count: int) -> None:
    until(lambda: len(client.lock(path).waiters()) == count, what=f"{count} waiters")


def test_locks_and_semaphores_are_listed_in_every_format(cluster: Dev, client: coord_core.Client) -> None:
    """The formats for programs have the same data as the table for people.  Lists work by prefix, and in pages."""
    grant = client.lock("/ls/b", label="me").acquire()
    assert grant is not None
    client.semaphore("/ls/a", 3, permits=2).acquire()
    rows = ask(cluster, "locks", "ls", "/ls/")["locks"]
    assert [(row["name"], row["kind"], row["taken"], row["limit"]) for row in rows] == [
        ("/ls/a", "semaphore", 2, 3),
        ("/ls/b", "lock", 1, 1),
    ]
    assert (rows[1]["holder"]["label"], rows[1]["holder"]["token"], rows[1]["closed"]) == ("me", grant.token, None)
    plain = coord("--url", cluster.url, "-o", "plain", "locks", "ls", "ls/b").stdout.rstrip("\n").split("\t")
    assert plain[:3] == ["/ls/b", "lock", "1/1"]
    assert re.fullmatch(r"[\d.]+ s", plain[5])
    lines = coord("--url", cluster.url, "locks", "ls", "/ls/", "-o", "jsonl").stdout.splitlines()
    assert [json.loads(line)["name"] for line in lines] == ["/ls/a", "/ls/b"]
    assert "/ls/a" in coord("--url", cluster.url, "locks", "ls").stdout
    found: list[str] = []
    following: str | None = "/"
    while following is not None:
        part = ask(cluster, "locks", "ls", "/ls/", "--limit", "1", "--after", following)
        found += [row["name"] for row in part["locks"]]
        following = part["next"]
    assert sorted(found) == ["/ls/a", "/ls/b"]
    assert coord("--url", cluster.url, "locks", "ls", "--after", "x").returncode == Exit.USAGE


def test_lock_list_does_not_truncate_long_names_or_labels(cluster: Dev, client: coord_core.Client) -> None:
    """This also holds if the terminal's width is unknown: a truncated name is useless."""
    name = "/wide/" + "x" * 200
    with client.lock(name, label="y" * 200):
        [_, row] = coord("--url", cluster.url, "locks", "ls", "/wide/").stdout.splitlines()
    assert name in row
    assert "y" * 200 in row


def test_locks_show_and_locks_why_report_holders_and_waiters(cluster: Dev, client: coord_core.Client) -> None:
    """People get one plain sentence, for locks and semaphores.  Programs get the same data."""
    lock = client.lock("/why/l", label="nightly backup")
    grant = lock.acquire()
    assert grant is not None
    with ThreadPoolExecutor(1) as thread, coord_core.connect(cluster.url, label="report") as other:
        acquiring = thread.submit(other.lock("/why/l").acquire)
        waiting(client, "/why/l", 1)
        sentence = coord("--url", cluster.url, "locks", "why", "why/l").stdout
        shown = ask(cluster, "locks", "show", "/why/l")
        table = coord("--url", cluster.url, "locks", "show", "/why/l").stdout
        lock.release()
        acquiring.result(TIMEOUT_S)
    assert sentence.startswith("/why/l is held by ")
    for part in ("nightly backup", f"token {grant.token}", "since ", "its lease has ", "1 waits, the first is report (pid "):
        assert part in sentence
    assert sentence.count("\n") == 1
    assert [party["label"] for party in (*shown["holders"], *shown["waiters"])] == ["nightly backup", "report"]
    assert "holder" in table
    assert "waiter" in table
    client.semaphore("/why/s", 1).acquire()
    assert "1 of 1 permit taken, the oldest by " in coord("--url", cluster.url, "locks", "why", "/why/s").stdout
    assert ask(cluster, "locks", "show", "/why/s")["kind"] == "semaphore"


def test_truncated_list_is_marked_as_incomplete(cluster: Dev, client: coord_core.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a user would assume that the list is complete."""
    monkeypatch.setattr("coord_core.cli.commands.locks.NAMED", 1)
    for _ in range(2):
        client.semaphore("/cut/semaphore", 2).acquire()
    for _ in range(3):
        client.election("/cut/election").enter()
    client.topic("/cut/1").publish(b"")
    for _ in range(101):
        client.topic("/cut/0").publish(b"")
    for words, note in {
        ("locks", "show", "/cut/semaphore"): "",
        ("elections", "show", "/cut/election", "--limit", "1"): "there are more candidates: use a greater --limit",
        ("elections", "show", "/cut/election", "--limit", "2"): "",
        ("topic", "ls", "/cut/", "--limit", "1"): "there are more: use a greater --limit or a longer PREFIX",
        ("topic", "ls", "/cut/", "--limit", "2"): "",
        ("topic", "read", "/cut/0"): "",
        ("topic", "read", "/cut/0", "--limit", "100"): "there are more; to continue: coord topic read /cut/0 --from 100",
        ("topic", "read", "/cut/0", "--from", "1", "--limit", "100"): "",
    }.items():
        assert coord("--url", cluster.url, *words).stderr.strip() == note, words


@pytest.mark.more
def test_waiter_with_the_smallest_sort_key_is_listed_first_and_gets_the_lock_first(cluster: Dev, client: coord_core.Client) -> None:
    """A loop in a shell loads the oldest day first."""
    lock = client.lock("/order")
    lock.acquire()
    commands = []
    for count, day in enumerate(("2026-03-02", "2026-03-01"), start=1):
        words = [*COORD, "--url", cluster.url, "lock", "/order", "--order", day, "--", "echo", day]
        commands.append(subprocess.Popen(words, stdout=subprocess.PIPE, text=True))
        waiting(client, "/order", count)
    second, first = commands
    shown = ask(cluster, "locks", "show", "/order")["waiters"]
    assert [waiter["order"] for waiter in shown] == [1_772_323_200, 1_772_409_600]
    assert "1772323200 (2026-03-01)" in coord("--url", cluster.url, "locks", "show", "/order").stdout
    lock.release()
    assert first.communicate()[0] == "2026-03-01\n"
    assert second.communicate()[0] == "2026-03-02\n"
    refused = coord("--url", cluster.url, "lock", "/order", "--order", "soon", "--", "true")
    assert refused.returncode != 0
    assert "order must be a number, a date or a time, not 'soon'" in refused.stderr


@pytest.mark.parametrize(
    ("order", "shown"),
    [
        (1_772_323_200.0, "1772323200 (2026-03-01)"),
        (1_772_341_200.0, "1772341200 (2026-03-01 05:00 UTC)"),
        (20260301.0, "20260301"),
        (-1.5, "-1.5"),
    ],
)
def test_sort_key_that_is_a_timestamp_is_shown_as_a_date(order: float, shown: str) -> None:
    assert _format_order(order) == shown


def test_query_for_a_lock_in_the_wrong_namespace_prints_a_namespace_hint(shared_cluster: Dev, client: coord_core.Client) -> None:
    """Nothing else distinguishes a free lock from one held in another namespace.  The output for programs is unchanged."""
    with coord_core.connect(f"{shared_cluster.url}/team") as theirs, theirs.lock("/why/n"):
        outside = coord("--url", shared_cluster.url, "locks", "why", "/why/n")
        assert outside.stdout == "/why/n is free: nobody holds it.\n"
        assert outside.stderr == "This is outside of any namespace; use -n NAMESPACE to look in one.\n"
        elsewhere = coord("--url", shared_cluster.url, "-n", "other", "locks", "why", "/why/n")
        assert elsewhere.stderr == "Its full path is /other/why/n; use -n NAMESPACE to look in another namespace.\n"
        assert "-n NAMESPACE" in coord("--url", shared_cluster.url, "locks", "show", "/why/n").stderr
        assert coord("--url", shared_cluster.url, "-n", "team", "locks", "why", "/why/n").stderr == ""


def test_read_write_lock_is_described_by_readers_and_writers(cluster: Dev, client: coord_core.Client) -> None:
    """The description does not mention permits."""
    lock = client.read_write_lock("/rw/a", label="report")
    readers = [lock.read(), lock.read()]
    for reader in readers:
        reader.acquire()
    assert [(row["kind"], row["taken"]) for row in ask(cluster, "locks", "ls", "/rw/")["locks"]] == [("read-write lock", 2)]
    assert "/rw/a is being read by 2, the oldest is " in coord("--url", cluster.url, "locks", "why", "/rw/a").stdout
    assert "reader" in coord("--url", cluster.url, "locks", "show", "/rw/a").stdout
    for reader in readers:
        reader.release()
    with lock.write():
        assert "/rw/a is being written by " in coord("--url", cluster.url, "locks", "why", "/rw/a").stdout
        shown = ask(cluster, "locks", "show", "/rw/a")
        assert (shown["kind"], shown["holders"][0]["writes"]) == ("read-write lock", True)
    assert coord("--url", cluster.url, "locks", "show", "/rw/a").returncode == Exit.NOT_FOUND


def test_barrier_description_has_the_number_of_missing_parties(cluster: Dev, client: coord_core.Client) -> None:
    """It also names the parties that have arrived."""
    barrier = client.barrier("/meet/a", 3, label="reindex")
    threads = [threading.Thread(target=barrier.wait, args=(TIMEOUT_S,)) for _ in range(3)]
    threads[0].start()
    until(lambda: barrier.state().waiters_total == 1, what="one who waits")
    sentence = coord("--url", cluster.url, "locks", "why", "/meet/a").stdout
    shown = ask(cluster, "locks", "show", "/meet/a")
    for thread in threads[1:]:
        thread.start()
    for thread in threads:
        thread.join()
    assert sentence.startswith("/meet/a opens when 2 more of 3 have arrived; 1 waits, the first is ")
    assert (shown["kind"], shown["parties"], [party["label"] for party in shown["waiters"]]) == ("barrier", 3, ["reindex"])


def test_unheld_lock_is_reported_as_free(cluster: Dev, client: coord_core.Client) -> None:
    """A resource of another kind is not reported as a lock."""
    assert coord("--url", cluster.url, "locks", "show", "/free").returncode == Exit.NOT_FOUND
    assert coord("--url", cluster.url, "locks", "why", "/free").stdout == "/free is free: nobody holds it.\n"
    client.value("/number").set(b"1")
    assert coord("--url", cluster.url, "locks", "why", "/number").returncode == Exit.CONFLICT


def test_locks_why_reports_the_last_holder_of_a_free_lock(cluster: Dev, client: coord_core.Client) -> None:
    with client.lock("/was-held", label="nightly backup") as grant:
        pass
    free, previous = coord("--url", cluster.url, "locks", "why", "/was-held").stdout.splitlines()
    assert free == "/was-held is free: nobody holds it."
    assert previous.startswith("The previous holder was nightly backup (pid ")
    assert previous.endswith(" ago).  Then it released the lock.")
    last = ask(cluster, "locks", "why", "/was-held")["last"]
    assert (last["label"], last["token"], last["how"]) == ("nightly backup", grant.token, "released")


def test_locks_why_reports_who_broke_a_lock(cluster: Dev, client: coord_core.Client) -> None:
    lock = client.lock("/was-broken", label="on call")
    lock.break_(lock.acquire().token, "it hangs", force=True)
    assert coord("--url", cluster.url, "locks", "why", "/was-broken").stdout.endswith('and gave the reason "it hangs".\n')
    last = ask(cluster, "locks", "why", "/was-broken")["last"]
    assert (last["how"], last["broken_by"].endswith(" on call"), last["reason"]) == ("broken", True, "it hangs")


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_why_says_that_parked_work_waits(cluster: Dev, client: coord_core.Client, kind: str) -> None:
    path = f"/awaited-{kind}"
    with client.lock(path) if kind == "lock" else client.semaphore(path, 1):
        client.parking("/awaiting").park(path, "call", b"", lock=path)
        assert "; parked work waits for it." in coord("--url", cluster.url, "locks", "why", path).stdout
        client.parking("/awaiting").unpark(path, "call")
        assert "; nobody waits." in coord("--url", cluster.url, "locks", "why", path).stdout


def test_quarantined_lock_is_reported_with_the_reason(cluster: Dev, client: coord_core.Client) -> None:
    """A closed lock has no holder and cannot be acquired.  The report has the end of the closure, and the last holder."""
    lock = client.lock("/closed", label="writer")
    lock.acquire()
    lock.release(quarantine=600)
    sentence = coord("--url", cluster.url, "locks", "why", "/closed").stdout
    assert "/closed is closed until " in sentence
    assert "writer" in sentence
    assert "released it with this quarantine; nobody waits." in sentence
    (row,) = ask(cluster, "locks", "ls", "/closed")["locks"]
    assert 500 < row["closed"]["seconds_left"] <= 600


@pytest.mark.more
def test_command_does_not_run_under_a_quarantined_lock(cluster: Dev, client: coord_core.Client) -> None:
    lock = client.lock("/closed")
    lock.acquire()
    lock.release(quarantine=600)
    busy = retry_until_answered(lambda: coord("--url", cluster.url, "lock", "/closed", "--no-wait", "--", "true"))
    assert (busy.returncode, "closed (quarantine)" in busy.stderr) == (Exit.NOT_ACQUIRED, True)


def test_break_requires_the_current_fencing_token(cluster: Dev, client: coord_core.Client) -> None:
    """Exit code 5: the lock is free; 6: it has another holder by now.  Both the token and a reason must be given."""
    lock = client.lock("/broken")
    grant = lock.acquire()
    assert grant is not None
    words = ("--url", cluster.url, "locks", "break", "/broken", "--reason", "it hangs", "--token")
    other = coord(*words, str(grant.token + 1))
    assert (other.returncode, f"held under token {grant.token} by now" in other.stderr) == (Exit.CONFLICT, True)
    assert coord(*words, str(grant.token), "--force", "--wait").returncode == Exit.USAGE
    done = coord(*words, str(grant.token), "--force")
    assert (done.returncode, done.stderr.startswith("took /broken from ")) == (0, True)
    assert coord(*words, str(grant.token)).returncode == Exit.NOT_FOUND
    assert coord("--url", cluster.url, "locks", "break", "/broken", "--token", "1").returncode == Exit.USAGE
    assert coord(*words[:5], "--reason", "", "--token", "1").returncode == Exit.USAGE
    with pytest.raises(coord_core.LockLost):
        lock.release()


def test_break_says_that_a_lock_stays_closed_and_opens_it_the_second_time(cluster: Dev, client: coord_core.Client) -> None:
    lock = client.lock("/closing")
    words = ("--url", cluster.url, "locks", "break", "/closing", "--reason", "it hangs", "--token", str(lock.acquire().token))
    with ThreadPoolExecutor() as pool:
        breaking = pool.submit(coord, *words)
        until(lambda: "has asked the holder to stop" in coord("--url", cluster.url, "locks", "why", "/closing").stdout)
        lock.release(quarantine=600)
    assert "it stays closed (quarantine) for another" in breaking.result().stderr
    assert coord(*words).stderr.startswith("opened /closing, which was closed after ")
    assert lock.closure() is None


def test_sessions_are_listed_and_ended(cluster: Dev, client: coord_core.Client) -> None:
    """The session's locks are freed.  Exit code 5: there is no such session."""
    client.lock("/of/session").acquire()
    session = client.session.session_id
    rows = {row["session"]: row for row in ask(cluster, "sessions", "ls")["sessions"]}
    assert rows[session]["who"].endswith("holder")
    assert (rows[session]["holdings"], rows[session]["processes"]) == (1, 1)
    assert 0 < rows[session]["lease_left_seconds"] <= rows[session]["ttl_seconds"]
    assert str(session) in coord("--url", cluster.url, "sessions", "ls").stdout
    assert coord("--url", cluster.url, "sessions", "kill", "--force", str(session)).returncode == 0
    assert coord("--url", cluster.url, "sessions", "kill", str(session)).returncode == Exit.NOT_FOUND
    assert "free" in coord("--url", cluster.url, "locks", "why", "/of/session").stdout


@pytest.mark.more
def test_ending_a_session_frees_its_lock_only_after_its_command_exits(cluster: Dev, client: coord_core.Client) -> None:
    """There is never a second holder, however soon the lock is requested."""
    words = [*COORD, "--url", cluster.url, "lock", "/of/killed", "--", "sh", "-c"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*words, "echo $$; exec sleep 60"], **pipes) as holder:
        assert holder.stdout is not None
        command = int(holder.stdout.readline())
        with subprocess.Popen(
            [*words, f"cut -d ' ' -f 3 /proc/{command}/stat || echo gone"], stdout=subprocess.PIPE, text=True
        ) as next_one:
            lock = client.lock("/of/killed")
            until(lambda: len(lock.waiters()) == 1, what="the next one waiting")
            assert coord("--url", cluster.url, "sessions", "kill", str(lock.holder().session)).returncode == 0
            assert next_one.communicate()[0].strip() in ("Z", "gone")
        assert "an operator has ended session" in holder.communicate()[1]
        assert holder.returncode == Exit.LEASE_LOST


@pytest.mark.more
def test_command_gets_time_to_clean_up_when_an_operator_ends_its_session(cluster: Dev, client: coord_core.Client) -> None:
    """SIGTERM comes before SIGKILL, as when a leadership is transferred."""
    script = "trap 'echo cleaned up; exit 3' TERM; echo ready; while :; do sleep 0.1; done"
    words = [*COORD, "--url", cluster.url, "lock", "/of/tidy", "--ttl", "30s", "--kill-after", "12s", "--", "sh", "-c", script]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        assert coord("--url", cluster.url, "sessions", "kill", str(client.lock("/of/tidy").holder().session)).returncode == 0
        said, error = holder.communicate()
    assert said == "cleaned up\n"
    assert "an operator has ended session" in error
    assert "the command was terminated" in error
    assert holder.returncode == Exit.LEASE_LOST


@pytest.mark.more
def test_command_reports_that_its_session_was_ended_by_force(cluster: Dev, client: coord_core.Client) -> None:
    """The message does not blame the network."""
    words = [*COORD, "--url", cluster.url, "lock", "/of/forced", "--", "sh", "-c", "echo ready; exec sleep 60"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        session = client.lock("/of/forced").holder().session
        assert coord("--url", cluster.url, "sessions", "kill", "--force", str(session)).returncode == 0
        error = holder.communicate()[1]
    assert f"session {session} was ended" in error
    assert "could not be renewed" not in error
    assert holder.returncode == Exit.LEASE_LOST


def test_detached_sessions_are_listed_with_their_names(shared_cluster: Dev, client: coord_core.Client) -> None:
    """The list shows the name, the attempt, and whether a process has the session."""
    worker = coord_core.Client(shared_cluster.url, detached=coord_core.Detached("/etl/load", attempt=3))
    worker.lock("/of/detached").acquire()
    session = worker.session.session_id
    worker.hand_off(hold=600)
    rows = {row["session"]: row for row in ask(shared_cluster, "sessions", "ls")["sessions"]}
    detached = rows[session]["detached"]
    assert (detached["name"], detached["attempt"], detached["superseded"]) == ("/etl/load", 3, False)
    assert 0 < detached["held_seconds"] <= 600
    assert rows[session]["lease_left_seconds"] is None
    assert "/etl/load #3, handed off, held" in coord("--url", shared_cluster.url, "sessions", "ls").stdout
    assert coord("--url", shared_cluster.url, "sessions", "kill", str(session)).returncode == 0


@pytest.mark.more
def test_permits_option_limits_how_many_commands_run_at_a_time(cluster: Dev, client: coord_core.Client) -> None:
    """The next command prints who holds the permits.  Each holder has a fencing token."""
    words = [*COORD, "--url", cluster.url, "lock", "/pool", "-N", "2", "--", "sh", "-c", "echo $COORD_FENCING_TOKEN; exec cat"]
    processes = [subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    tokens = [process.stdout.readline() for process in processes if process.stdout is not None]
    at_once = ("--url", cluster.url, "lock", "/pool", "-N", "2", "--no-wait", "--", "true")
    busy = retry_until_answered(lambda: coord(*at_once))
    for process in processes:
        process.communicate("")
    assert len(set(tokens)) == 2
    assert busy.returncode == Exit.NOT_ACQUIRED
    assert "2 of 2 permits are taken" in busy.stderr
    assert [process.returncode for process in processes] == [0, 0]
    assert retry_until_answered(lambda: coord(*at_once)).returncode == 0


def test_client_label_cannot_break_the_output_line(capsys: pytest.CaptureFixture[str]) -> None:
    """Labels are text: no newlines, no terminal sequences."""
    from coord_core.cli.output import write_line
    from coord_core.health.explain import explain_lock

    owner = Owner("h", 1, "evil\n\x1b[2Jname")
    party = LockParty(SessionId(1), AttachmentId(1), owner, 1_000, FencingToken(7))
    closed = LockClosure("delay", FencingToken(7), owner, 90_000)
    for state in (LockState(party, (party,), 1), LockState(None, (), 0, closed)):
        write_line(explain_lock("/l", state, None))
        assert capsys.readouterr().out.removesuffix("\n").isprintable()
    assert "had asked for this delay" in explain_lock("/l", LockState(None, (), 0, closed), None)
