"""Reads the settings: flags override the environment, which overrides the file.  Unknown settings are errors.

The key of a setting is its section and the field's name without `_ms`; the value has the unit (`300ms`, `15s`).  For example:
`--raft.election-timeout`, `COORD_RAFT__ELECTION_TIMEOUT` in the environment, `[raft] election_timeout` in `coord.toml`.

`{name}` and `{host}` in most texts mean the node's name and that of its machine, so that all nodes can have the same file.
"""

import difflib
import os
import re
import socket
import tomllib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from coord_core.config.model import LimitsConfig, RaftTimes, ServerConfig, SnapshotsConfig, StorageConfig, TlsConfig
from coord_core.config.own_address import defaults_of, with_ports
from coord_core.config.secret import SECRET
from coord_core.config.text_files import Unreadable, read_protected_text
from coord_core.config.validation import faults_of, refuse

ENVIRONMENT_PREFIX: Final = "COORD_"
#: Settings whose values are never shown.
HIDDEN: Final = frozenset({"token", "engine", "secret"})
#: COORD_ variables that are not settings of a node.  They configure the command line or the client, or coord sets them for a
#: command that runs under a lock, as a leader, as a group member, for a message, or in a task of Celery or Airflow.
OTHER_VARIABLES: Final = frozenset(
    {
        "COORD_ADMIN_URL",
        "COORD_AIRFLOW_SECTION",
        "COORD_CELERY_STATE",
        "COORD_CONFIG",
        "COORD_CONTEXT",
        "COORD_ELECTION_NAME",
        "COORD_EPOCH",
        "COORD_FENCING_TOKEN",
        "COORD_GROUP_NAME",
        "COORD_GUARD",
        "COORD_KEY",
        "COORD_LOCK_NAME",
        "COORD_MEMBER",
        "COORD_NAMESPACE",
        "COORD_OFFSET",
        "COORD_OUTPUT",
        "COORD_TIMEOUT",
        "COORD_TOPIC",
        "COORD_URL",
    }
)
#: `coord topic subscribe` gives its command such a variable for each header of a message.
_HEADER_PREFIX: Final = "COORD_HEADER_"
#: Settings that exclude each other.  If a source with higher precedence sets a key, the listed settings from the environment or the
#: config file are dropped.  For example, a container image can set a default `data_dir`, and a user can still set `engine`.
_OVERRIDDEN_SETTINGS: Final = {
    "data_dir": ("engine", "engine_file"),
    "engine": ("data_dir",),
    "engine_file": ("data_dir",),
    "secret": ("secret_file",),
    "secret_file": ("secret",),
}
#: The origin of a setting that has its default value.
DEFAULT: Final = "default"
#: Variables that Kubernetes sets in every container for services named coord...
_KUBERNETES_VARIABLE = re.compile(r"(^|_)SERVICE_(HOST|PORT)(_|$)|(^|_)PORT(_\d+_(TCP|UDP)(_\w+)?)?$")


def _setting_key(field_name: str) -> str:
    return field_name.removesuffix("_ms")


def _collect_options(kind: type, prefix: str = "") -> dict[str, tuple[str, Callable[[Any], Any]]]:
    """Return, by key, the path of field names and the parser of the value."""
    found: dict[str, tuple[str, Callable[[Any], Any]]] = {}
    for one in fields(kind):
        if isinstance(one.type, type) and is_dataclass(one.type):
            found.update(_collect_options(one.type, f"{one.name}."))
        else:
            found[prefix + _setting_key(one.name)] = (prefix + one.name, one.metadata["parse"])
    return found


OPTIONS: Final = _collect_options(ServerConfig)


def value_of(config: ServerConfig, key: str) -> Any:
    """Return the value of a setting, as a user writes it."""
    field_path = OPTIONS[key][0]
    value = attrgetter(field_path)(config)
    if isinstance(value, tuple):
        return ",".join(value)
    if isinstance(value, Path):
        return str(value)
    return f"{value}ms" if field_path.endswith("_ms") else value


def load_config(
    path: Path | None = None, *, environ: Mapping[str, str] | None = None, flags: Mapping[str, object] | None = None
) -> ServerConfig:
    """Return the configuration from flags (by key; None: not given), the environment, the file and the defaults, in that order.

    Raises `InvalidConfig` with all errors: an unreadable file, unknown settings, invalid values, and the errors that
    `ServerConfig.validate` finds.
    """
    return load_with_origins(path, environ=environ, flags=flags)[0]


def load_with_origins(
    path: Path | None = None, *, environ: Mapping[str, str] | None = None, flags: Mapping[str, object] | None = None
) -> tuple[ServerConfig, dict[str, str]]:
    """Like `load_config`.  Also return, by key, where each value comes from, except defaults."""
    config, origins, faults = read_settings(path, environ=environ, flags=flags)
    refuse(faults)
    return config, origins


def read_settings(
    path: Path | None = None, *, environ: Mapping[str, str] | None = None, flags: Mapping[str, object] | None = None
) -> tuple[ServerConfig, dict[str, str], list[str]]:
    """Like `load_with_origins`, but also return the errors instead of raising them.  Invalid settings have their defaults."""
    faults: list[str] = []
    given: dict[str, tuple[str, object]] = {}
    in_file = list(_settings_from_file(path, faults))
    is_complete = not faults
    for source in (in_file, _settings_from_environment(environ or {}, faults), _settings_from_flags(flags or {})):
        said: dict[str, tuple[str, object]] = {}
        for origin, key, value in source:
            if key not in OPTIONS:
                faults.append(f"{origin}: unknown setting{_suggest_setting(key)}")
            elif key != "secret" and SECRET.search(str(value)):
                faults.append(f"{origin} has the cluster's secret: give it in COORD_SECRET, or in a file that secret_file names")
            else:
                said[key] = (origin, value)
        if "join" in said and "init" in given:
            # An initial member that has lost its disk joins again: `join` overrides `init` and `founders` from the file.
            for key in ("init", "founders"):
                given.pop(key, None)
        for place in _OVERRIDDEN_SETTINGS.keys() & said.keys():
            for other in _OVERRIDDEN_SETTINGS[place]:
                given.pop(other, None)
        given |= said
    if given.keys() & {"nodes", "secret", "secret_file"}:
        try:
            defaults = defaults_of(_build_config(_expand_placeholders(given, name_by_default=False), []), given)
            given = {key: (DEFAULT, value) for key, value in defaults.items()} | given
        except ValueError as error:
            faults.append(str(error))
            is_complete = False
    config = _build_config(_expand_placeholders(given), faults)
    if config.data_dir is not None and not config.data_dir.is_absolute() and given["data_dir"][0] == f"{path}: data_dir":
        faults.append(f"{path}: {_relative_data_dir_error(config.data_dir)}")
    if not given and not faults:
        faults.append(
            "there are no settings: name the node's file (--config /etc/coord/coord.toml), or give COORD_SECRET and --nodes "
            "(`coord init` prints both), or --name and --data-dir"
        )
    elif is_complete and all(getattr(config, key) for key in ("nodes", "secret") if key in given):
        # Validate only if `nodes` and `secret` are valid: otherwise the settings that are derived from them would be reported as
        # missing.
        faults += faults_of(config)
    return config, {key: origin for key, (origin, _) in given.items()}, faults


def _relative_data_dir_error(relative: Path) -> str:
    """A node that is started in another directory would find no data, and could form a second cluster."""
    under_systemd = f"{os.path.normpath('/' / relative)} under systemd without WorkingDirectory"
    used = under_systemd
    with suppress(OSError):  # the current directory was deleted
        used = f"{os.path.abspath(relative)} if it was started in this directory, and {under_systemd}"
    tilde = "did not expand the ~, and " if str(relative).startswith("~") else ""
    return (
        f"data_dir must be an absolute path, not {str(relative)!r}.  Release 0.9.0 {tilde}used {used}: "
        "write the path at which the node has its data"
    )


def _settings_from_file(path: Path | None, faults: list[str]) -> Iterator[tuple[str, str, object]]:
    if path is None:
        return
    try:
        table = tomllib.loads(read_protected_text(path))
    except (Unreadable, tomllib.TOMLDecodeError) as error:
        faults.append(f"{path} cannot be read: {error}")
        return
    for key, value in table.items():
        inner = value if isinstance(value, dict) else {"": value}
        for name, one in inner.items():
            full = f"{key}.{name}" if name else key
            yield f"{path}: {full}", full, one


def _settings_from_environment(environ: Mapping[str, str], faults: list[str]) -> Iterator[tuple[str, str, object]]:
    for variable, value in sorted(environ.items()):
        if not variable.startswith(ENVIRONMENT_PREFIX) or variable in OTHER_VARIABLES:
            continue
        if variable.startswith(_HEADER_PREFIX):
            continue
        rest = variable.removeprefix(ENVIRONMENT_PREFIX)
        key = rest.lower().replace("__", ".")
        if key == "token":
            faults.append("COORD_TOKEN: others may read environment variables; put the token into a file and set COORD_TOKEN_FILE")
        elif key in OPTIONS or not _KUBERNETES_VARIABLE.search(rest):
            yield variable, key, value


def _settings_from_flags(flags: Mapping[str, object]) -> Iterator[tuple[str, str, object]]:
    for key, value in flags.items():
        if value is not None:
            yield f"--{key.replace('_', '-')}", key, value


def _suggest_setting(key: str) -> str:
    # A setting may be given without its section.
    full_keys = {known.rpartition(".")[2]: known for known in OPTIONS} | {known: known for known in OPTIONS}
    near = difflib.get_close_matches(key, full_keys, n=1, cutoff=0.5)
    return f"; did you mean {full_keys[near[0]]}?" if near else f" (known: {', '.join(OPTIONS)})"


def _expand_placeholders(given: Mapping[str, tuple[str, object]], *, name_by_default: bool = True) -> dict[str, tuple[str, object]]:
    """Replace `{host}` and `{name}` in all values but these: a token can have any characters, and founders are other nodes, too."""
    host = socket.gethostname().partition(".")[0]

    def fill_in(value: object, name: str) -> object:
        if isinstance(value, list | tuple):
            return [fill_in(one, name) for one in value]
        return value.replace("{host}", host).replace("{name}", name) if isinstance(value, str) else value

    if name_by_default and "name" not in given and ("engine" in given or "engine_file" in given):
        # Nodes that share a database need no explicit name, because it is only for display.
        given = {**given, "name": (DEFAULT, f"{{host}}-{_listen_port(given)}")}
    name = str(fill_in(given.get("name", ("", ""))[1], "{name}"))
    kept = ("token", "founders", "engine")
    return {key: (origin, value if key in kept else fill_in(value, name)) for key, (origin, value) in given.items()}


def _listen_port(given: Mapping[str, tuple[str, object]]) -> str:
    """Return the port on which the node listens."""
    return str(given.get("listen", ("", ServerConfig().listen))[1]).rpartition(":")[2]


def _is_secret(key: str, value: object) -> bool:
    """Whether a value must not be shown.  A URL with a token or a password may be given for another setting by mistake."""
    return key in HIDDEN or "token" in key or "@" in str(value)


def _build_config(given: Mapping[str, tuple[str, object]], faults: list[str]) -> ServerConfig:
    sections: dict[str, dict[str, Any]] = {"": {}, "raft": {}, "limits": {}, "snapshots": {}, "storage": {}, "tls": {}}
    for key, (origin, value) in given.items():
        field_path, parse = OPTIONS[key]
        section, _, name = field_path.rpartition(".")
        try:
            sections[section][name] = parse(value)
        except ValueError as error:
            faults.append(f"{origin}: {error}{'' if _is_secret(key, value) else f', not {value!r}'}")
    config = ServerConfig(
        **sections[""],
        raft=RaftTimes(**sections["raft"]),
        limits=LimitsConfig(**sections["limits"]),
        snapshots=SnapshotsConfig(**sections["snapshots"]),
        storage=StorageConfig(**sections["storage"]),
        tls=TlsConfig(**sections["tls"]),
    )
    return with_ports(config)
