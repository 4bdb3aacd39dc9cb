"""Names, labels and messages come from programs.  Commands escape them for people, and JSON has them as they are."""

import json
import os
from collections.abc import Iterator
from typing import Any

import click
import pytest

import coord_core
from coord_core.cli.main import coord as commands
from coord_core.text import escaped
from tests.support.dev_cluster import Dev, coord, running

NAME = "/é👩‍💻\x1b[2J\r\nfake\trow\u202e"
SHOWN = r"/é👩‍💻\x1b[2J\r\nfake\trow\u202e"
#: A message is bytes, so each of its invisible characters is escaped, byte by byte.
SHOWN_BY = {"topic read": r"/é👩\xe2\x80\x8d💻\x1b[2J\r\nfake\trow\xe2\x80\xae"}

#: Commands that show names, with their arguments.
SHOWING = {
    "bus ls": ["/bus" + NAME],
    "elections ls": [],
    "elections show": ["/election" + NAME],
    "group ls": ["/group" + NAME],
    "locks ls": [],
    "locks show": ["/lock" + NAME],
    "locks why": ["/lock" + NAME],
    "parking ls": [],
    "parking show": ["/lot" + NAME],
    "sessions ls": [],
    "topic describe": ["/topic" + NAME],
    "topic lag": ["/topic" + NAME],
    "topic ls": [],
    "topic read": ["/topic" + NAME],
}
#: Commands that run until they are stopped, with their arguments, and whether the name is in the output or in a note on stderr.
RUNNING = {
    "elect": (["--watch", "/election" + NAME], "stdout"),
    "group watch": (["/group" + NAME], "stderr"),
    "lock": (["/lock" + NAME, "--", "true"], "stderr"),
}
#: Commands that show only files and nodes, or print names only in status notes (`Settings.note`) and errors.
OTHERS = {
    *(
        "airflow-agent",
        "airflow-claims first",
        "airflow-claims free",
        "airflow-claims ls",
        "backup save",
        "backup verify",
        "bus send",
        "bus serve",
        "completion",
        "config check",
        "locks forget",
        "config show",
        "console",
        "dev",
    ),
    "doctor",
    *(
        "elections transfer",
        "group join",
        "group remove",
        "locks break",
        "members add",
        "members ls",
        "members remove",
        "members transfer-leader",
    ),
    *("parking call-next", "parking drop", "recover", "server", "sessions kill", "status", "tls client", "tls init", "tls node"),
    *("init", "install", "tls ca", "url"),
    *("access add", "access import", "access ls", "access revoke", "tokens add", "tokens ls", "tokens revoke"),
    *("topic create", "topic delete", "topic forget", "topic publish", "topic seek", "topic subscribe"),
}


@pytest.fixture(scope="module")
def used(shared_cluster: Dev) -> Iterator[Dev]:
    """A namespace with one resource of each kind.  Each name and label has control characters."""
    cluster = shared_cluster.within("escaped")
    with coord_core.connect(cluster.url, label=NAME) as client, client.bus("/bus" + NAME) as bus:
        bus.consumer("address" + NAME, lambda message: message)
        client.lock("/lock" + NAME).acquire()
        client.election("/election" + NAME).enter()
        client.group("/group" + NAME).join(NAME.encode())
        topic = client.topic("/topic" + NAME)
        topic.publish(NAME.encode(), key=NAME.encode())
        topic.commit("group" + NAME, 0)
        client.parking("/lot" + NAME).park("key" + NAME, "id", b"", lock="/lock" + NAME)
        yield cluster


def _leaf_commands(command: click.Command, words: tuple[str, ...] = ()) -> Iterator[str]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for word in command.list_commands(context):
            found = command.get_command(context, word)
            assert found is not None
            yield from _leaf_commands(found, (*words, word))
    else:
        yield " ".join(words)


def _strings_in(document: Any) -> Iterator[str]:
    match document:
        case str():
            yield document
        case dict():
            for value in document.values():
                yield from _strings_in(value)
        case list():
            for value in document:
                yield from _strings_in(value)


def test_every_command_is_classified_for_the_name_escaping_tests() -> None:
    """A new command that shows names belongs to `SHOWING` or `RUNNING`."""
    assert sorted([*SHOWING, *RUNNING, *OTHERS]) == sorted(_leaf_commands(commands))


@pytest.mark.parametrize("command", SHOWING)
def test_names_are_escaped_for_people_and_unchanged_in_json(used: Dev, command: str) -> None:
    for output in ("table", "plain"):
        found = coord("--url", used.url, "-o", output, *command.split(), *SHOWING[command])
        assert found.returncode == 0, found.stderr
        if (command, output) == ("topic read", "plain"):
            assert found.stdout == NAME + "\n"  # plain output is the raw message, for scripts
            continue
        assert SHOWN_BY.get(command, SHOWN) in found.stdout
        for line in (found.stdout + found.stderr).split("\n"):
            assert escaped(line.replace("\t", " ")) == line.replace("\t", " ")
            assert not line.startswith("fake")
    for output in ("json", "jsonl"):
        found = coord("--url", used.url, "-o", output, *command.split(), *SHOWING[command])
        texts = [text for line in found.stdout.splitlines() for text in _strings_in(json.loads(line))]
        assert any(NAME in text for text in texts)
        assert not any(SHOWN in text for text in texts)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("command", ["locks ls", "topic read"])
def test_names_are_escaped_if_the_terminal_cannot_show_them(used: Dev, command: str) -> None:
    """As in a shell with LANG=en_US, which is not UTF-8."""
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1:strict"}
    found = coord("--url", used.url, *command.split(), *SHOWING[command], env=environment, encoding="latin-1")
    assert found.returncode == 0, found.stderr
    assert SHOWN_BY.get(command, SHOWN).encode("latin-1", "backslashreplace").decode("latin-1") in found.stdout


@pytest.mark.more
@pytest.mark.parametrize("command", RUNNING)
def test_long_running_commands_escape_names(used: Dev, command: str) -> None:
    arguments, where = RUNNING[command]
    with running(used, *command.split(), *arguments) as process:
        assert SHOWN in getattr(process, where).readline()


def test_error_messages_escape_control_characters_in_resource_names(used: Dev) -> None:
    for words in (("locks", "show"), ("topic", "describe")):
        found = coord("--url", used.url, *words, "/missing" + NAME)
        assert f"/missing{SHOWN}" in found.stderr
        assert escaped(found.stderr[:-1]) == found.stderr[:-1]
