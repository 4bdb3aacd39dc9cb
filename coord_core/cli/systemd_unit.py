"""Writes the text of the systemd unit that runs a node, from `coord.service`.

A path is quoted so that systemd 252 and all later releases read it alike (systemd.syntax(7)).  If that is not possible, it is
refused: systemd would only log a warning, and start the node without the setting.
"""

import os
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NoReturn

import coord_core
from coord_core.config import ServerConfig
from coord_core.config.own_address import DATA_DIR
from coord_core.errors import InvalidConfig

#: The unit hides these directories from the node.
_HIDDEN_DIRECTORIES: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
#: In the layout of docs/running.md, /opt/coord is a link to the environment of one release, and an upgrade changes the link.
_LINKED_SCRIPT: Final = Path("/opt/coord/bin/coord")


def unit_text(config: ServerConfig, config_file: Path) -> str:
    """Return the unit for this installation of coord.  Raises `InvalidConfig` for a path that a unit cannot have."""
    command = _command(config_file)
    paths = "".join(f"{directive}\n" for directive in _path_directives(config, config_file))
    return Path(__file__).with_name("coord.service").read_text().format(command=command, paths=paths)


def _command(config_file: Path) -> str:
    program = _program()
    if re.search(r"""["'\\*?[]""", program[0]):
        _refuse(
            program[0], "starts no program whose path has a quote, a backslash, *, ? or [", "install coord in another directory"
        )
    command = " ".join(map(_quoted, (*program, "server", "--config", str(config_file))))
    # The prefix turns off the expansion of variables.  `$$` would work in the arguments, but not in the path of the program.
    return f":{command}" if "$" in command else command


def _program() -> list[str]:
    script = Path(sys.executable).with_name("coord")
    if not script.exists():
        return [sys.executable, "-m", "coord_core.cli.main"]
    if os.path.realpath(_LINKED_SCRIPT) == os.path.realpath(script):
        return [str(_LINKED_SCRIPT)]
    return [str(script)]


def _path_directives(config: ServerConfig, config_file: Path) -> Iterator[str]:
    """Yield the settings that let the node use what the unit would hide or protect otherwise."""
    # Give access to the files' directories, not to the files themselves.  Otherwise the node would not see a file that was replaced
    # by a new one.
    files = (config_file, config.secret_file, config.token_file, config.access_file, config.engine_file)
    folders = [file.parent for file in (*files, config.tls.cert, config.tls.key, config.tls.ca) if file is not None]
    programs = [Path(sys.prefix), Path(sys.base_prefix), Path(coord_core.__file__).parent.parent]
    if (python := Path(sys.executable)).is_symlink():
        programs.append((python.parent / python.readlink()).parent)
    folders += [Path(os.path.normpath(each)) for each in programs]
    for folder in _outermost_folders(filter(_is_in_hidden_directory, folders)):
        yield f"BindReadOnlyPaths={_bind_mount(folder)}"
    if config.data_dir is None:
        return
    _check_normalized(config.data_dir)
    if _is_in_hidden_directory(config.data_dir):
        yield f"BindPaths={_bind_mount(config.data_dir)}"
    elif not config.data_dir.is_relative_to(DATA_DIR):
        yield f"ReadWritePaths={_quoted(str(config.data_dir))}"


def _is_in_hidden_directory(path: Path) -> bool:
    return any(map(path.is_relative_to, _HIDDEN_DIRECTORIES))


def _outermost_folders(folders: Iterable[Path]) -> list[Path]:
    found = set(folders)
    return sorted(folder for folder in found if not found & set(folder.parents))


def _bind_mount(folder: Path) -> str:
    """Return a folder as the value of a bind mount, in which a plain `:` separates the source from the destination."""
    _check_normalized(folder)
    # systemd 255 loses the quotes of a bind mount when it passes the unit to systemd-executor, however they are escaped.
    if re.search("[\"']", str(folder)):
        _refuse(folder, "cannot mount a path that has a quote", "use a directory without one, or one outside /home, /root and /tmp")
    return _quoted(str(folder), escaped="\\:")


def _check_normalized(folder: Path) -> None:
    if ".." in folder.parts:
        _refuse(folder, "ignores a path that has `..`", "write the path without it")


def _quoted(word: str, *, escaped: str = '\\"') -> str:
    """Return a word as a unit must have it.  `escaped`: the characters that need a backslash."""
    if re.search(r"[\x00-\x1f\x7f\ud800-\udfff]", word):
        _refuse(word, "takes no path that has a control character, or is not UTF-8", "use another path")
    word = word.replace("%", "%%")
    if not any(each in word for each in f" '{escaped}"):
        return word
    return '"' + re.sub(f"[{re.escape(escaped)}]", r"\\\g<0>", word) + '"'


def _refuse(path: Path | str, reason: str, advice: str) -> NoReturn:
    fault = f"the service cannot use {str(path)!r}, because systemd {reason}: {advice}"
    raise InvalidConfig(fault, faults=[fault])
