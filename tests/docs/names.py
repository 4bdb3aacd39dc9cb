"""Finds names in a page that do not exist.  Each function checks one kind of name in a piece of code."""

import ast
import functools
import re
import shlex
import tomllib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
from coord_celery.commands.main import coord as celery_coord

from coord_core.cli.main import coord
from coord_core.config.access import KEYS as ACCESS_KEYS
from coord_core.config.load import ENVIRONMENT_PREFIX, OPTIONS
from tests.docs import sources
from tests.docs.sources import PACKAGES, ROOT

#: Names that pages may use although coord does not define them, one per line.
ELSEWHERE = {
    # environment variables that only tests read
    "COORD_SHAPE_SEEDS",
    # a metric whose name the source builds from parts
    "coord_celery_waiting_tasks",
    # faults of a benchmark, whose source has them in capitals
    "master_frozen",
    "kill_early_ack",
    "master_stopped",
    "node_killed",
    # names of RabbitMQ's queues, commands and settings
    "celery_delayed_0",
    "check_alarms",
    "dead_letter_worker_publisher_confirm_timeout",
    # directives of nginx
    "proxy_ssl_name",
    "proxy_ssl_trusted_certificate",
    "proxy_ssl_verify",
    # an option of Docker, and a key of Kubernetes' secrets for TLS
    "--env-file",
    "tls.crt",
    # names of Docker Compose and New Relic
    "stop_grace_period",
    "error_collector",
    "ignore_classes",
    # names of celery-exporter and celery-progress
    "celery_queue_length",
    "celery_task_received_total",
    "celery_task_started_total",
    "celery_worker_tasks_active",
    "CeleryProgressBar",
    # names of MariaDB and MySQL
    "rpl_semi_sync_master_timeout",
    # names of Celery, its brokers, and packages that are compared
    "LockTimeout",
    "LockingQueue",
    "DoubleBarrier",
    "Election.cancel",
    "Lock.cancel",
    "beat_cron_starting_deadline",
    "beat_scheduler",
    "blocking_timeout",
    "celery_app",
    "celery_config",
    "celery_session_app",
    "celery_session_worker",
    "depends_on_current_app",
    "is_acquired",
    "clear_locks",
    "lock_expiry",
    "unacked_mutex",
    "health_check_interval",
    "result_backend_always_retry",
    "broker_channel_error_retry",
    "broker_heartbeat",
    "--uid",
    "--gid",
    "unlock_before_run",
    "task_create_missing_queue_exchange_type",
    "worker_process_init",
    # names of Atomix
    *("DistributedLock.class", "election.onElection", "election.isLeader", "group.leave", "group.onJoin", "group.onLeave"),
    *("topic.onMessage", "topic.with"),
    # names of other programs
    "--auto-compaction-retention",  # an option of etcd
    "new_callable",  # an argument of `mock.patch`
    "--preload",  # an option of gunicorn
    "--enable-threads",  # options of uWSGI
    "--py-call-uwsgi-fork-hooks",
    "--lazy-apps",
    "post_fork",  # a hook of gunicorn
    "huey_consumer",
    "--volume",  # an option of Docker
    "--server-side",  # an option of Helm
    "OrderedReady",  # a value in Kubernetes
    "coordination_url",
    "idle_in_transaction_session_timeout",
    "idle_transaction_timeout",
    "lock.is_still_owner",  # a method of tooz
    *("ExternalTaskSensor", "allowed_states", "failed_states"),  # a sensor of Airflow
    "created_dagruns",  # a field in Airflow's REST API
    "include_deferred",  # an attribute of Airflow's pools
    "lock.output",  # an attribute of Airflow's operators
    *("max_consecutive_failed_dag_runs", "on_skipped_callback"),  # arguments of Airflow
    *("enable_health_check", "logging_level"),  # settings of Airflow
    "max_active_runs",
    "on_failure_fail_dagrun",
    "start_from_trigger",  # an attribute in Airflow
    "synchronous_mode",  # a setting of Patroni
    "your_metadata",
}
#: Maps the variable names in the pages' examples to their classes.
VARIABLES = {
    "client": "Client",
    "lock": "DistributedLock",
    "election": "DistributedLeaderElection",
    "topic": "DistributedTopic",
    "group": "DistributedMembershipGroup",
    "bus": "DistributedMessageBus",
    "hook": "CoordHook",
}


@dataclass(frozen=True, slots=True)
class Code:
    """A block, or a piece of a line between backticks."""

    text: str
    #: The language after a block's opening fence; None: inline code.
    language: str | None
    folder: Path


def codes_of(page: str, folder: Path) -> Iterator[Code]:
    fence = re.compile(r"^( *)```(\w*).*?\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
    for match in fence.finditer(page):
        yield Code(re.sub(f"^{match[1]}", "", match[3], flags=re.MULTILINE), match[2], folder)
    for span in re.findall(r"(?<!`)`([^`]+)`(?!`)", fence.sub("", page)):
        yield Code(" ".join(span.split()), None, folder)


# --- files -----------------------------------------------------------------------------------------------------------------------

_FILE = re.compile(r"(?<![\w./:~$<{-])((?:[\w-]+/)+[\w.-]*\w)(?:::(\w+))?(?![\w/]*[<{*])")


def files(code: Code) -> Iterator[str]:
    """`coord_core/replica/replica.py`, `tests/docs/test_names.py::test_x`, `bench/peers`; of a package also `raft/node.py`."""
    for place, test in _FILE.findall(code.text):
        ours = place.partition("/")[0] in {*PACKAGES, "docs", "integrations", "model", "constraints", "migrations"}
        if ours or (code.language is None and place.endswith((".py", ".md"))):
            rooms = (code.folder, *sources.ROOTS, *(root / package for root in sources.ROOTS for package in PACKAGES))
            found = [room / place for room in rooms if (room / place).exists()]
            if not found:
                yield place
            elif test and f"def {test}(" not in found[0].read_text():
                yield f"{place}::{test}"


# --- Python ----------------------------------------------------------------------------------------------------------------------


def python(code: Code) -> Iterator[str]:
    """`coord_core.errors.LockLost`, `DistributedTopic.publish`, `client.lock(path, reentrant=True)`, and what blocks import."""
    if code.language == "python" or (code.language is None and not _FILE.fullmatch(code.text)):
        try:
            tree = ast.parse(code.text)
        except SyntaxError:
            return
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and node.module and node.module.partition(".")[0] in PACKAGES:
                yield from filter(None, (_first_missing_part(f"{node.module}.{alias.name}") for alias in node.names))
            elif isinstance(node, ast.Attribute) and re.fullmatch(r"\w+(\.\w+)+", dotted := ast.unparse(node)):
                yield from filter(None, [_first_missing_part(dotted)])
            elif isinstance(node, ast.Call):
                yield from _unknown_arguments(node)


def _first_missing_part(dotted: str) -> str | None:
    """Return a dotted name up to its first part that does not exist; None if all exist."""
    first, *rest = dotted.split(".")
    place = first
    if first in PACKAGES:
        while rest and sources.module(f"{place}.{rest[0]}"):
            place += f".{rest.pop(0)}"
        if not rest:
            return None if sources.module(place) else place
        if rest[0] not in sources.names_in(place):
            return f"{place}.{rest[0]}"
        first, *rest = rest
    members = sources.members_of(VARIABLES.get(first, first))
    return f"{first}.{rest[0]}" if rest and members and rest[0] not in members else None


def _unknown_arguments(call: ast.Call) -> Iterator[str]:
    match call.func:
        case ast.Attribute(value=ast.Name(id=owner), attr=name):
            definition = (sources.members_of(VARIABLES.get(owner, owner)) or {}).get(name)
        case ast.Name(id=name):
            definition = (sources.members_of(name) or {}).get("__init__")
        case _:
            return
    known = sources.arguments_of(definition)
    for keyword in call.keywords:
        if known is not None and keyword.arg and keyword.arg not in known:
            yield f"{name}({keyword.arg}=)"


# --- commands --------------------------------------------------------------------------------------------------------------------

#: Matches a command at the start of a line, after another command, or in a systemd unit.
_COMMAND = re.compile(r"(?:^|[|;&=] *|sudo (?:-u \w+ )?)(?:[\w./]*/)?(celery -A \w+ coord|coord|make|python -m) +(.*)")
_MAKEFILE = (ROOT / "Makefile").read_text()


def _command_lines(code: Code) -> Iterator[tuple[str, str]]:
    text = re.sub(r" *\\\n *", " ", code.text)
    if code.language == "console":
        text = "\n".join(re.findall(r"^\s*\w*[$#] (.*)", text, re.MULTILINE))
    if code.language in (None, "console", "sh", "ini"):
        for line in text.splitlines():
            if found := _COMMAND.search(line):
                yield found[1], found[2]


def commands(code: Code) -> Iterator[str]:
    """`coord lock --wait`, `coord locks ls|show`, `celery -A shop coord beat ls`, `make sim SEED=1`, `python -m bench`."""
    for program, rest in _command_lines(code):
        try:
            words = shlex.split(rest, comments=True)
        except ValueError:
            words = rest.split()
        if program == "make":
            wrong = [word for word in words[:1] if not re.search(rf"^{re.escape(word)}:", _MAKEFILE, re.MULTILINE)]
            variables = [word.partition("=")[0] for word in words[1:] if "=" in word]
            yield from (f"make {word}" for word in [*wrong, *(name for name in variables if f"$({name}" not in _MAKEFILE)])
        elif program == "python -m":
            yield from (
                f"python -m {name}" for name in words[:1] if name.partition(".")[0] in PACKAGES and _first_missing_part(name)
            )
        else:
            theirs = program != "coord" and words and words[0] not in coord.list_commands(click.Context(coord))
            unknown = _unknown_command_words(celery_coord if theirs else coord, words)
            if program != "coord" and words[:1] in (["locks"], ["parking"]):  # the plugin adds options to these commands of coord
                unknown = (word for word in unknown if word not in ("--args", "--kwargs", "--tenant"))
            yield from (f"{program} ... {word}" for word in unknown)
    if code.language is None and (option := re.match(r"--[a-z][a-z.-]+", code.text)) and option[0] not in _all_options():
        yield option[0]


def _unknown_command_words(command: click.Command, words: Sequence[str]) -> Iterator[str]:
    """Yield the subcommands and options that a command line names and `command` does not have."""
    words = list(words)
    context = click.Context(command)
    while words and (word := words.pop(0)) not in ("--", "|", "&&", ";", "..."):
        if word.startswith("-"):
            name, _, value = word.partition("=")
            option = next((one for one in command.get_params(context) if name in (*one.opts, *one.secondary_opts)), None)
            if option is None and not re.fullmatch("-v+", name):
                yield name
            elif isinstance(option, click.Option) and not (option.is_flag or option.count or value) and words:
                words.pop(0)
        elif isinstance(command, click.Group) and not word.isupper():
            found = {name: command.get_command(context, name) for name in word.split("|")}
            yield from (name for name, one in found.items() if one is None)
            if not (first := next(iter(found.values()))):
                return
            command = first


@functools.cache
def _all_options() -> frozenset[str]:
    found = {word for word in sources.strings() if word.startswith("--")}
    left: list[click.Command] = [coord, celery_coord]
    while left:
        command = left.pop()
        context = click.Context(command)
        found.update(name for one in command.get_params(context) for name in (*one.opts, *one.secondary_opts))
        if isinstance(command, click.Group):
            left += [one for name in command.list_commands(context) if (one := command.get_command(context, name))]
    return frozenset(found)


# --- settings, variables, metrics ------------------------------------------------------------------------------------------------


_SECTIONS = sorted({key.partition(".")[0] for key in OPTIONS if "." in key})
_SETTING = re.compile(rf"({'|'.join(_SECTIONS)})\.[a-z_]+")
_SERVER_VARIABLES = {ENVIRONMENT_PREFIX + key.upper().replace(".", "__") for key in OPTIONS}


def settings(code: Code) -> Iterator[str]:
    """`storage.low_bytes` and whole files: what `coord server --config` reads, or an access file."""
    if code.language == "toml":
        for key, value in tomllib.loads(code.text).items():
            keys = {f"{key}.{inner}" for inner in value} if isinstance(value, dict) else {key}
            known = {f"{key}.{inner}" for inner in ACCESS_KEYS} if f"{key}.role" in keys else {*OPTIONS}
            yield from keys - known
    elif code.language is None and _SETTING.fullmatch(code.text):
        yield from {code.text} - {*OPTIONS}


def variables(code: Code) -> Iterator[str]:
    """`COORD_URL`."""
    yield from {*re.findall(r"(?<!\w)COORD_[A-Z_]+", code.text)} - _SERVER_VARIABLES - sources.strings()


def prefixed(code: Code) -> Iterator[str]:
    """Celery's settings and metrics: `coord_url`, `coord_raft_term`, `coord_storage_write_seconds_bucket`."""
    for name in {*re.findall(r"(?<![\w/.])coord_\w+(?![\w/.])", code.text)} - {*PACKAGES}:
        if not {name, re.sub("_(total|bucket|sum|count)$", "", name)} & sources.strings():
            yield name


def identifiers(code: Code) -> Iterator[str]:
    """`LockLost`, `takeover_by`: any name of two words or more that is not in the sources, the tests or the pages' blocks."""
    if code.language is None:
        found = {*re.findall(r"\b(?:[A-Z][a-z]+(?:[A-Z]\w*)+|(?!coord_)[a-z]+_\w+)\b", code.text)}
        yield from found - sources.identifiers()


KINDS: tuple[Callable[[Code], Iterator[str]], ...] = (files, python, commands, settings, variables, prefixed, identifiers)


def wrong_names(page: str, folder: Path) -> list[str]:
    """Return every name in a page's code that does not exist, once."""
    return sorted({name for code in {*codes_of(page, folder)} for kind in KINDS for name in kind(code)} - ELSEWHERE)
