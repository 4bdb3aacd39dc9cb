"""`coord install`: runs a node as a service of systemd.

Rules: everything is checked before anything is changed.  A file with other content is replaced only with --force: it may have the
cluster's only secret, or settings that somebody has added.  The command fails if the node would not get a part of its input, or
cannot work.
"""

import json
import os
import pwd
import re
import select
import shlex
import shutil
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coord_core.cli.commands.server import config_options, flags_by_key
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings
from coord_core.errors import AuthenticationFailed, InvalidConfig

if TYPE_CHECKING:
    from coord_core.config import ServerConfig
    from coord_core.health.report import NodeReport

USER: Final = "coord"
UNIT_FILE: Final = Path("/etc/systemd/system/coord.service")
#: Settings that are written to separate files, readable only by the node, beside the configuration file.
_SECRET_FILES: Final = ("secret", "engine")
#: Interval between two reads of the log of a starting node.
_POLL_INTERVAL_S: Final = 2.0
#: How long a node may take to start on a database, with the wait of a new cluster.  systemd itself waits for as long as the
#: database cannot be reached.
_DATABASE_S_MAX: Final = 90.0
#: How long the command waits for a new cluster that waits for the leases of an earlier one.
_FIRST_START_S_MAX: Final = 60.0
#: How long to wait for a leader after the start, before saying that the node waits for others.
_SETTLE_S: Final = 3.0
#: How long to wait for a secret on stdin if none is needed.  `ssh` keeps stdin open, and writes nothing.
_STDIN_S_MAX: Final = 3.0
_STDIN_BYTES_MAX: Final = 4096
#: If one of these variables is set, the environment contains the settings of a node.
_NODE_VARIABLES: Final = frozenset({"COORD_NODES", "COORD_NAME", "COORD_ENGINE", "COORD_ENGINE_FILE"})


@click.command(
    epilog="""\b
Examples:
  coord install --nodes 10.0.0.1,10.0.0.2,10.0.0.3
  coord install --engine postgresql://app@db.example.com/app
  coord install --config /etc/coord/coord.toml"""
)
@click.option("--force", is_flag=True, help="Replace the unit, the settings and the secret if they exist with other content.")
@click.option("--print", "only_print", is_flag=True, help="Only print the unit, and change nothing.")
@config_options
@pass_settings
def install(settings: Settings, /, force: bool, only_print: bool, config_file: Path | None, **flags: object) -> None:
    """Run a node as the systemd service `coord`, now and after each boot.  This needs root.

    The options are those of `coord server`.  The command writes them to /etc/coord/coord.toml, unless --config names your own file.
    It takes the cluster's secret from COORD_SECRET or /etc/coord/secret, or else asks for it.  Then it makes the user `coord`,
    writes the unit, and starts or restarts the node.

    Exit code 1: the service is installed, but its node does not work.  Exit code 6: a file exists with other content, or stdin or
    the environment has a secret or a setting that the node would not get.
    """
    from coord_core.cli.own_node import CONFIG_FILE
    from coord_core.cli.systemd_unit import unit_text
    from coord_core.config.secret import new_secret

    if not only_print:
        _check_machine()
    given, config_file = flags_by_key(flags), config_file and Path(os.path.abspath(config_file))
    has_settings = any(value is not None for value in given.values())
    if config_file is not None and has_settings:
        raise click.UsageError("--config and other settings exclude each other: write them into that file")
    if config_file is None and not has_settings and not _NODE_VARIABLES & os.environ.keys() and CONFIG_FILE.exists():
        config_file = CONFIG_FILE
    if config_file is None:
        config_file = CONFIG_FILE
        config, files = _new_settings(
            config_file, given, new_secret if only_print else partial(_read_or_prompt_secret, asks_again=force)
        )
    else:
        config, files = _read_installed_config(config_file), {}
        _check_environment(settings, config, config_file)
    files[UNIT_FILE] = unit_text(config, config_file)
    if only_print:
        click.echo(files[UNIT_FILE], nl=False)
        return
    _check_stdin(settings, config)
    _check_token_file(settings, config)
    other = [
        str(file) for file, text in files.items() if file.exists() and file.read_text(errors="replace").split() != text.split()
    ]
    if other and not force:
        advice = "edit it and run `systemctl restart coord`, or replace it with --force"
        raise CommandFailed(Exit.CONFLICT, f"{' and '.join(other)} exists with other content, so nothing was changed: {advice}")
    _write_config_files(config, files)
    _run_system_command("systemctl", "daemon-reload")
    _run_system_command("systemctl", "--quiet", "enable", "coord")
    _restart_service(settings, config)
    caveat = _check_node(settings, config)
    status = "coord status" if config_file == CONFIG_FILE else f"COORD_CONFIG={shlex.quote(str(config_file))} coord status"
    settings.note(f"coord: node {config.name} runs as the service coord, with {config_file}; `{status}` shows the cluster")
    if caveat:
        settings.note(f"coord: {caveat}")


def _check_machine() -> None:
    if shutil.which("systemctl") is None:
        raise CommandFailed(Exit.FAILED, "this machine has no systemd: let your supervisor run `coord server` with these options")
    if os.geteuid() != 0:
        raise CommandFailed(Exit.FAILED, "only root can install a service: use sudo, or run `coord server` with these options")


def _read_installed_config(file: Path) -> ServerConfig:
    """Return the settings of a file, as the service will see them: without this environment."""
    from coord_core.config import file_errors, read_settings
    from coord_core.config.validation import refuse

    config, origins, faults = read_settings(file)
    relative = [key for key, path in _given_paths(config, origins).items() if key != "data_dir" and not os.path.isabs(path)]
    faults += [f"{file}: {key} must be an absolute path, because the service starts in another directory" for key in relative]
    refuse(faults + file_errors(config))
    return config


def _given_paths(config: ServerConfig, origins: Mapping[str, str]) -> dict[str, str]:
    from coord_core.config.load import DEFAULT, OPTIONS, value_of
    from coord_core.config.values import parse_path

    keys = [key for key, origin in origins.items() if origin != DEFAULT and OPTIONS[key][1] is parse_path]
    return {key: path for key in keys if (path := value_of(config, key))}


def _check_environment(settings: Settings, config: ServerConfig, file: Path) -> None:
    """The service does not get this environment, so the file must have the same settings."""
    from coord_core.cli.own_node import node_environment
    from coord_core.config.load import read_settings, value_of

    environ = {name: value for name, value in node_environment().items() if value}
    wanted, origins, faults = read_settings(file, environ=environ)

    def is_in_file(key: str) -> bool:
        with suppress(InvalidConfig):
            if key in ("secret", "secret_file"):
                return set(wanted.secrets()) <= set(config.secrets())
            if key in ("engine", "engine_file"):
                return (wanted.engine if key == "engine" else wanted.engine_url()) == config.engine_url()
            path = _given_paths(wanted, origins).get(key)
            return bool((os.path.abspath(path) if path else value_of(wanted, key)) == value_of(config, key))
        return False

    invalid = {name: fault for fault in faults if (name := fault.split()[0].rstrip(":")) in environ}
    for fault in invalid.values():
        settings.note(f"coord: warning: {fault}")
    if ignored := [name for key, name in origins.items() if name in environ and (name in invalid or not is_in_file(key))]:
        advice = "unset that, or write it into the node's files, or give all settings again, with --force"
        raise CommandFailed(Exit.CONFLICT, f"the service reads only {file}, and would ignore {', '.join(ignored)}: {advice}")


def _check_token_file(settings: Settings, config: ServerConfig) -> None:
    """`coord server` takes the global --token-file and its variable as a setting, so say that this command does not."""
    if not settings.token_file or config.token_file == Path(os.path.abspath(settings.token_file)):
        return
    what = f"{settings.token_file} counts as your own token file, so the node does not get it: its setting is token_file"
    if settings.token_file != os.environ.get("COORD_TOKEN_FILE") or not (config.has_secret or config.tokens()):
        raise click.UsageError(what)
    settings.note(f"coord: {what}")


def _check_stdin(settings: Settings, config: ServerConfig) -> None:
    """Raise an error if stdin starts with something like a secret that the node does not have."""
    from coord_core.config.text_files import without_comments

    if (text := _peek_stdin()) is None:
        settings.note(f"coord: stdin is not read, because nothing has come within {_STDIN_S_MAX:g} s")
    elif re.match(r"\S*(secret-|[0-9a-f]{32})", text := without_comments(text)):
        found = set(re.findall(r"coord-secret-\w*", text))
        if not found or not found <= set(config.secrets()):
            advice = "to replace the node's secret, give all settings again, with --force"
            if not config.has_secret:
                advice = "beside tls.cert or insecure, it needs the setting secret_file"
            raise CommandFailed(Exit.CONFLICT, f"the node's settings do not have the secret on stdin: {advice}")


def _peek_stdin() -> str | None:
    """Return the start of stdin; None if nothing comes.  It stays unread: it may be the rest of a script that runs this command."""
    import ctypes

    if sys.stdin is None or sys.stdin.isatty():
        return ""
    with suppress(OSError):  # `nohup` makes stdin unreadable
        source = sys.stdin.fileno()
        if not select.select([source], [], [], _STDIN_S_MAX)[0]:
            return None
        if stat.S_ISFIFO(mode := os.fstat(source).st_mode):
            reading, writing = os.pipe()
            with open(reading, "rb") as copy, open(writing, "wb"):
                data = copy.read(max(0, ctypes.CDLL(None).tee(source, writing, ctypes.c_size_t(_STDIN_BYTES_MAX), 0)))
        elif stat.S_ISSOCK(mode):
            with socket.socket(fileno=os.dup(source)) as connection:
                data = connection.recv(_STDIN_BYTES_MAX, socket.MSG_PEEK)
        else:
            data = os.pread(source, _STDIN_BYTES_MAX, os.lseek(source, 0, os.SEEK_CUR))
        return data.decode("utf-8-sig", errors="replace")
    return ""


def _new_settings(file: Path, flags: Mapping[str, object], secret: Callable[[], str]) -> tuple[ServerConfig, dict[Path, str]]:
    """Return the settings of the flags and the environment, and the files that the service needs for them."""
    from coord_core.cli.own_node import node_environment
    from coord_core.config import OPTIONS, file_errors, read_settings
    from coord_core.config.load import DEFAULT, value_of
    from coord_core.config.text_files import Unreadable, read_text, without_comments
    from coord_core.config.validation import refuse

    environ = node_environment()  # the user's own access token would get all rights if it became a node's setting
    config, origins, faults = read_settings(environ=environ, flags=flags)
    if origins and not (origins.keys() & {"secret", "secret_file", "tls.cert", "insecure"}):
        environ["COORD_SECRET"] = secret()
    # Paths must be absolute, because the service starts in another directory.
    absolute = {key: os.path.abspath(path) for key, path in _given_paths(config, origins).items()}
    config, origins, faults = read_settings(environ=environ, flags={**flags, **absolute})
    refuse(faults + file_errors(config))
    values = {key: value_of(config, key) for key in OPTIONS if origins.get(key, DEFAULT) != DEFAULT}
    files: dict[Path, str] = {}
    # Copy the secrets into new files, because the service's user `coord` may not be able to read the files that were given.
    for key, lines in (("secret", config.secrets()), ("engine", [config.engine_url()] if config.has_engine else [])):
        if lines:
            values.pop(key, None)
            values[f"{key}_file"] = str(copy := file.with_name(key))
            files[copy] = "".join(f"{line}\n" for line in lines)
            with suppress(Unreadable):
                if without_comments(read_text(copy)).split() == [*lines]:
                    files[copy] = copy.read_text()  # keep its comments
    files[file] = "# The settings of this node: `coord server --help` lists all.  After a change, run `systemctl restart coord`.\n"
    files[file] += "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items())
    return config, files


def _read_or_prompt_secret(*, asks_again: bool) -> str:
    """Return the secret of an earlier installation, or ask for it: an argument of sudo would be in its log."""
    from coord_core.cli.own_node import CONFIG_FILE

    file = CONFIG_FILE.with_name("secret")
    present = file.read_text("utf-8-sig", errors="replace") if file.exists() else ""
    if present and not asks_again:
        return present
    if sys.stdin.isatty():
        question = f"COORD_SECRET from `coord init`{' (Enter keeps the present one)' if present else ''}"
        return str(click.prompt(question, default=present or None, show_default=False, hide_input=True, err=True))
    if text := sys.stdin.buffer.read().decode("utf-8-sig", errors="replace") or present:
        return text
    raise CommandFailed(
        Exit.USAGE, "the cluster's secret is missing: set COORD_SECRET, or write it to stdin; `coord init` makes one"
    )


def _write_config_files(config: ServerConfig, files: Mapping[Path, str]) -> None:
    from coord_core.cli.files import write
    from coord_core.config.own_address import DATA_DIR

    try:
        user = pwd.getpwnam(USER)
    except KeyError:
        _run_system_command("useradd", "--system", "--user-group", "--home-dir", DATA_DIR, "--shell", "/usr/sbin/nologin", USER)
        user = pwd.getpwnam(USER)
    umask = os.umask(0o022)
    try:
        for file in files:
            file.parent.mkdir(parents=True, exist_ok=True)
        if config.data_dir is not None and not config.data_dir.exists():
            config.data_dir.mkdir(0o700, parents=True)
            os.chown(config.data_dir, user.pw_uid, user.pw_gid)
    finally:
        os.umask(umask)
    write({file: text.encode() for file, text in files.items()}, secret=[file for file in files if file.name in _SECRET_FILES])
    for file in files:
        if file.name in _SECRET_FILES:
            os.chown(file, user.pw_uid, user.pw_gid)
        file.chmod(0o600 if file.name in _SECRET_FILES else 0o644)


def _restart_service(settings: Settings, config: ServerConfig) -> None:
    """Restart the service, and print the node's warnings: with a wrong secret or database, it retries, and systemd
    shows nothing.
    """
    asking = ["journalctl", "--quiet", "--unit=coord", "--priority=warning", "--output=cat", f"--since=@{time.time():.3f}"]
    shown: set[str] = set()
    deadline = time.monotonic() + _DATABASE_S_MAX
    with subprocess.Popen(["systemctl", "restart", "coord"], stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as restart:
        while restart.returncode is None:
            with suppress(subprocess.TimeoutExpired):
                restart.wait(_POLL_INTERVAL_S)
            with suppress(OSError):
                for line in subprocess.run(asking, capture_output=True, text=True, check=False).stdout.splitlines():
                    if line not in shown:
                        shown.add(line)
                        settings.note(line)
            if config.has_engine and time.monotonic() > deadline:
                restart.terminate()  # the node goes on trying
    if restart.returncode:
        raise _not_working(f"it has not started ({_service_state()[1] or 'it has ended at once'})")


def _check_node(settings: Settings, config: ServerConfig) -> str:
    """Ask the started node and the others.  Raise an error if it cannot work; return why it may not serve programs yet."""
    from coord_core.cli.own_node import url_from_files, with_secret
    from coord_core.cli.target import ask_addresses
    from coord_core.config.derived import Derived
    from coord_core.health.verdict import first_start_notice

    url = with_secret(url_from_files(config), Derived(config.secrets()[0])) if config.has_secret else url_from_files(config)
    url = replace(url, addresses=tuple(dict.fromkeys((config.advertise or config.listen, *url.addresses))))
    began = time.monotonic()
    deadline = began + _SETTLE_S
    while True:
        own, *others = ask_addresses(settings, url).nodes
        if first_start_notice([own, *others]):
            deadline = min(time.monotonic() + _SETTLE_S, began + _FIRST_START_S_MAX)
        if (own.status is not None and own.status.leader) or time.monotonic() >= deadline:
            break
        time.sleep(_SETTLE_S / 10)
    is_active, doing = _service_state()
    if not is_active:
        raise _not_working(f"it has stopped ({doing})")
    if (status := own.status) is not None:
        if status.disk in ("low", "full"):
            raise _not_working(f"the disk of {config.data_dir} has too little free space")
        if status.node != config.name:
            raise _not_working(f"node {status.node} answers at its address, {own.address}")
        if status.engine and status.leader not in ("", *url.addresses):
            others += ask_addresses(settings, replace(url, addresses=(status.leader,))).nodes
        for other in others:
            if other.status is not None and other.status.cluster_id not in ("", status.cluster_id):
                raise _not_working(f"{config.data_dir or 'its database'} has another cluster than the node at {other.address}")
            is_needed = len(status.members) == 1 or (status.engine and other.address == status.leader)
            # Of several secrets, the other node may have only one that was not tried.
            if is_needed and _is_refusal(other) and len(config.secrets()) <= 1:
                raise _not_working(f"it does not fit the other nodes ({other.error})")
    if status is None and doing.startswith(("leads", "follows", "stands by")):
        # This is no error: behind NAT, a machine may be unable to reach its own address.
        return f"warning: check that programs reach the node, because this command cannot: {own.error}"
    return "" if status and status.leader else f"it serves no programs yet, and waits for the other nodes ({doing})"


def _is_refusal(report: NodeReport) -> bool:
    return report.error is not None and (isinstance(report.error, AuthenticationFailed) or "certificate" in report.error.details)


def _service_state() -> tuple[bool, str]:
    """Return whether the service runs, and the node's last status line."""
    lines = _run_system_command("systemctl", "show", "--property=ActiveState,StatusText", "coord").splitlines()
    found = dict(line.partition("=")[::2] for line in lines)
    return found.get("ActiveState") == "active", found.get("StatusText", "")


def _not_working(why: str) -> CommandFailed:
    advice = "`journalctl -u coord` has its log.  To correct a setting, run this command again with --force"
    return CommandFailed(Exit.FAILED, f"the service coord is installed, but its node does not work: {why}.  {advice}")


def _run_system_command(*command: str) -> str:
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    if done.returncode:
        raise CommandFailed(Exit.FAILED, f"`{' '.join(command)}` has failed: {done.stdout.strip()}")
    return done.stdout
