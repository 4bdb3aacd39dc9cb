"""The command line's lists, against a state machine in this process: complete, in order, page by page."""

import json
from collections.abc import Callable, Sequence
from typing import Any

import click
import pytest
from click.testing import CliRunner

from coord_core.cli import lists
from coord_core.cli.commands import elections, group, locks, parking, sessions
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.client.operators.listing import list_locks, list_sessions
from coord_core.protocol.elections import ElectionEnter
from coord_core.protocol.groups import GroupJoin
from tests.machine.driver import OWNER, Log

NAMES = sorted(f"/jobs/{'x' * (number % 7)}{number}" for number in range(20))


class Client:
    """A fake client that queries the state machine directly, as the leader does."""

    def __init__(self, log: Log, namespace: str = "") -> None:
        self.log = log
        self.namespace = namespace

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None: ...

    async def ask(self, query: Any) -> Any:
        return self.log.machine.query(query)

    def full_path(self, path: str) -> str:
        return self.namespace + path

    async def list_locks(
        self, prefix: str = "/", *, limit: int, after: Any = None, kinds: Sequence[str] = ("lock",), contended: bool = False
    ) -> Any:
        driver: Any = self
        return await list_locks(driver, self.namespace + prefix, limit, after, kinds, contended=contended)

    async def list_sessions(self, *, limit: int, after: int) -> Any:
        driver: Any = self
        return await list_sessions(driver, limit, after)


@pytest.fixture
def log() -> Log:
    """20 locks with and without a namespace.  Two of them have waiters."""
    log = Log()
    holder, waiter = log.open(), log.open()
    for name in reversed(NAMES):
        holder.hold(name)
        holder.hold(f"/app{name}")
    for name in (NAMES[17], NAMES[3]):
        waiter.acquire(name)
        waiter.acquire(f"/app{name}")
    return log


@pytest.fixture
def ask(log: Log, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[str, str]]:
    """Return what `coord` writes to stdout and stderr."""
    monkeypatch.setattr(lists, "PAGE_ROWS", 3)

    def ask(*words: str, namespace: str = "") -> tuple[str, str]:
        for module in (lists, locks, sessions, elections, group, parking):
            monkeypatch.setattr(module, "client_of", lambda _: Client(log, namespace), raising=False)
        assert run(words) == Exit.OK
        return tuple(capsys.readouterr())  # type: ignore[return-value]

    return ask


@pytest.mark.parametrize("output", ["table", "plain", "json", "jsonl"])
def test_list_of_locks_is_complete_and_in_order(output: str, ask: Callable[..., tuple[str, str]]) -> None:
    out, err = ask("locks", "ls", "/jobs/", "-o", output)
    if output == "json":
        document = json.loads(out)
        assert (document["format"], document["next"]) == (1, None)
        assert [row["name"] for row in document["locks"]] == NAMES
    elif output == "jsonl":
        assert [json.loads(line)["name"] for line in out.splitlines()] == NAMES
    else:
        assert [line.split()[0] for line in out.splitlines()][output == "table" :] == NAMES
    assert err == ""


def test_partial_list_prints_the_command_to_continue(ask: Callable[..., tuple[str, str]]) -> None:
    """In a namespace, names are printed without it."""
    out, err = ask("locks", "ls", "/jobs/", "--limit", "7", "-o", "json", namespace="/app")
    first = json.loads(out)
    assert ([row["name"] for row in first["locks"]], first["next"]) == (NAMES[:7], NAMES[6])
    assert err == f"there may be more; to continue: coord locks ls /jobs/ --after {NAMES[6]}\n"
    out, _ = ask("locks", "ls", "/jobs/", "--after", first["next"], "-o", "json", namespace="/app")
    assert [row["name"] for row in json.loads(out)["locks"]] == NAMES[7:]
    _, err = ask("locks", "ls", "/jobs/", "--contended", "--limit", "1")
    assert err == f"there may be more; to continue: coord locks ls /jobs/ --contended --after {NAMES[3]}\n"


def test_command_to_continue_repeats_an_option_that_was_given_twice() -> None:
    @click.command("ls")
    @click.option("--kind", multiple=True)
    @click.option("--all", is_flag=True)
    def ls(**_: object) -> None:
        click.echo(lists.command_to_continue("/a"))

    printed = CliRunner().invoke(ls, ["--kind", "lock", "--all", "--kind", "value"]).output
    assert printed == "ls --kind lock --kind value --all --after /a\n"


def test_command_to_continue_keeps_an_option_whose_value_is_0() -> None:
    @click.command("ls")
    @click.option("--waiters", type=int)
    @click.option("--holders", type=int)
    @click.option("--all", is_flag=True)
    def ls(**_: object) -> None:
        click.echo(lists.command_to_continue("/a"))

    assert CliRunner().invoke(ls, ["--waiters", "0"]).output == "ls --waiters 0 --after /a\n"


def test_contended_option_lists_only_locks_with_waiters(ask: Callable[..., tuple[str, str]]) -> None:
    for namespace in ("", "/app"):
        out, _ = ask("locks", "ls", "/jobs/", "--contended", "-o", "plain", namespace=namespace)
        assert [line.split("\t")[0] for line in out.splitlines()] == [NAMES[3], NAMES[17]]
    out, _ = ask("locks", "ls", "/jobs/", "--contended", "--after", NAMES[3], "-o", "plain")
    assert [line.split("\t")[0] for line in out.splitlines()] == [NAMES[17]]


def test_elections_groups_and_sessions_are_listed_completely(log: Log, ask: Callable[..., tuple[str, str]]) -> None:
    for number in range(8):
        process = log.open()
        process.call(ElectionEnter(f"/elections/{number}", OWNER))
        process.call(GroupJoin(f"/groups/{number}", b"", OWNER, 0))
    for words, key, prefix in ((("elections", "ls"), "elections", "/elections/"), (("group", "ls"), "groups", "/groups/")):
        rows = json.loads(ask(*words, "-o", "json")[0])[key]
        assert [row["name"] for row in rows] == [f"{prefix}{number}" for number in range(8)]
        assert len(ask(*words)[0].splitlines()) == 9
    document = json.loads(ask("sessions", "ls", "-o", "json")[0])
    assert (len(document["sessions"]), document["next"]) == (10, None)
    assert len(json.loads(ask("sessions", "ls", "-o", "json", "--limit", "4")[0])["sessions"]) == 4
