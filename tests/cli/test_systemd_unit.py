"""The paths in the unit that `coord install` writes.  tests/guests runs such units under a real systemd."""

import sys
from pathlib import Path

import pytest

from coord_core.cli import systemd_unit
from coord_core.config import ServerConfig
from coord_core.errors import InvalidConfig


def unit_lines(*, data_dir="/var/lib/coord", config_file="/etc/coord/coord.toml"):
    return systemd_unit.unit_text(ServerConfig(data_dir=Path(data_dir)), Path(config_file)).splitlines()


@pytest.fixture
def environment(tmp_path, monkeypatch):
    """Returns a function that makes an environment with this name, in which coord then seems to run."""

    def make(name):
        programs = tmp_path / name / "bin"
        programs.mkdir(parents=True)
        (programs / "coord").touch()
        monkeypatch.setattr(sys, "executable", str(programs / "python"))
        return programs.parent

    return make


@pytest.mark.parametrize(
    ("data_dir", "line"),
    [
        ("/home/a:b", r'BindPaths="/home/a\:b"'),
        ("/home/a b ", 'BindPaths="/home/a b "'),
        ("/home/%h$HOME", "BindPaths=/home/%%h$HOME"),
        ("/home/a\\:b\\", r'BindPaths="/home/a\\\:b\\"'),
        ("/srv/a:b", "ReadWritePaths=/srv/a:b"),
        ("/srv/'a' \"b\"\\", r'''ReadWritePaths="/srv/'a' \"b\"\\"'''),
    ],
)
def test_data_directory_is_quoted(data_dir, line):
    assert line in unit_lines(data_dir=data_dir)


def test_configuration_file_is_quoted_for_the_command_and_for_the_mount(environment):
    folder = environment("venv")
    lines = unit_lines(config_file="/home/a: %h ${HOME}/coord.toml")
    assert f'ExecStart=:{folder}/bin/coord server --config "/home/a: %%h ${{HOME}}/coord.toml"' in lines
    assert r'BindReadOnlyPaths="/home/a\: %%h ${HOME}"' in lines


def test_dollar_in_the_path_of_the_program_is_not_doubled(environment):
    """systemd expands variables in the arguments, but not in the path of the program."""
    folder = environment("a$b")
    assert f"ExecStart=:{folder}/bin/coord server --config /etc/coord/coord.toml" in unit_lines()


@pytest.mark.parametrize(
    ("paths", "reason"),
    [
        ({"data_dir": "/srv/a\nUser=root"}, "control character"),
        ({"data_dir": "/srv/a\tb"}, "control character"),
        ({"config_file": "/etc/a\rb.toml"}, "control character"),
        ({"data_dir": "/srv/\udcff"}, "UTF-8"),
        ({"data_dir": "/home/o'brien/data"}, "quote"),
        ({"config_file": '/root/"a"/coord.toml'}, "quote"),
        ({"data_dir": "/srv/a/../b"}, r"`\.\.`"),
        ({"data_dir": "/var/lib/coord/../b"}, r"`\.\.`"),
        ({"config_file": "/home/a/../coord.toml"}, r"`\.\.`"),
    ],
)
def test_path_that_systemd_cannot_use_is_refused(paths, reason):
    with pytest.raises(InvalidConfig, match=reason):
        unit_lines(**paths)


@pytest.mark.parametrize("name", ["o'brien", "a\\b", "a*", "a[1]"])
def test_program_that_systemd_would_not_start_is_refused(environment, name):
    environment(name)
    with pytest.raises(InvalidConfig, match="install coord in another directory"):
        unit_lines()


@pytest.mark.parametrize(("linked", "started"), [("coord-new", "coord"), ("coord-old", "coord-new")])
def test_unit_names_the_link_only_if_it_leads_to_this_environment(environment, tmp_path, monkeypatch, linked, started):
    """With the environment's own path, the node would keep its release when an upgrade changes the link."""
    monkeypatch.setattr(systemd_unit, "_LINKED_SCRIPT", tmp_path / "coord/bin/coord")
    environment("coord-old")
    environment("coord-new")
    (tmp_path / "coord").symlink_to(linked)
    assert f"ExecStart={tmp_path}/{started}/bin/coord server --config /etc/coord/coord.toml" in unit_lines()


def test_relative_link_to_python_is_mounted_by_its_normal_path(environment, tmp_path, monkeypatch):
    monkeypatch.setattr(systemd_unit, "_HIDDEN_DIRECTORIES", (str(tmp_path),))
    (environment("venv") / "bin/python").symlink_to("../../python/bin/python3")
    assert f"BindReadOnlyPaths={tmp_path}/python/bin" in unit_lines()
