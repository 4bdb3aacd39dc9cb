"""The command line without a cluster: help, usage, exit codes, and one-line errors."""

import gc
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from coord_core import errors
from coord_core.cli import main, target
from coord_core.cli.commands.lock import lock
from coord_core.cli.commands.server import KEYS, SECRETS
from coord_core.cli.exits import Exit, exit_of
from coord_core.cli.main import coord, run
from coord_core.config import OPTIONS
from tests.support.dev_cluster import COORD, closed_address

#: Nobody listens here.
NOBODY = f"coord://{closed_address()}"


def test_coord_without_arguments_shows_the_full_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert run([]) == Exit.USAGE
    assert "\nCommands:\n" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [["lock", "/a", "echo", "--hello"], ["dev", "echo", "--hello"]])
def test_option_for_the_users_command_written_before_the_double_dash_gets_a_hint(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments) == Exit.USAGE
    assert "Put the options of COMMAND after `--`" in capsys.readouterr().err


def test_coord_option_written_after_the_users_command_prints_a_note(capsys: pytest.CaptureFixture[str]) -> None:
    """Without `--`, `coord lock` has accepted its own options there since its first release."""
    assert run(["lock", "/a", "ls", "-N"]) == Exit.USAGE
    assert capsys.readouterr().err.splitlines() == [
        "coord: -N applies to `coord lock`, not to COMMAND; to pass it on, write `--` before COMMAND",
        "coord: Option '-N' requires an argument. See `coord lock --help`.",
    ]


def test_lock_name_after_double_dash_is_accepted_even_if_a_program_has_that_name(capsys: pytest.CaptureFixture[str]) -> None:
    """`coord lock -- sync rsync ...` has worked since the first release."""
    context = lock.make_context("coord lock", ["--", "cat", "echo", "-n", "x"])
    assert context.params["name"] == "/cat"
    assert context.params["command"] == ("echo", "-n", "x")
    assert capsys.readouterr().err == "coord: NAME is 'cat', because it is missing before `--`\n"


def test_global_option_after_the_subcommand_gets_a_hint_on_its_position(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["locks", "ls", "-n", "app"]) == Exit.USAGE
    assert "Put it before the command: `coord -n ... locks ls`" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["lokc", "/a"], "Did you mean `coord lock` or `coord locks`?"),
        (["locks", "sl"], "Did you mean `coord locks ls`?"),
        (["sessions", "list"], "Did you mean `coord sessions ls`?"),
        (["locks", "delete"], "The commands are break, forget, ls, show, why."),
        (["locks", "ls", "--limt", "3"], "Did you mean '--limit'?"),
        (["lock", "/a"], "`coord lock NAME -- COMMAND`"),
        (["bus", "serve", "/a", "upper", "--"], "`coord bus serve NAME ADDRESS -- COMMAND`"),
        (["lock", "--", "echo", "hello"], "NAME is missing before `--`: 'echo' is a program."),
        (["bus", "serve", "/a", "--", "tr", "a-z", "A-Z"], "ADDRESS is missing before `--`: 'tr' is a program."),
        (["lock", "/a", "--", "--no-wait", "echo"], "'--no-wait' is not a command. Write the options of `coord lock` before `--`."),
        (["elect", "/a", "--", ""], "COMMAND is empty."),
        (["lock", "/a", ""], "COMMAND is empty."),
        (["lock", "/a", "date", "-n"], "before the command: `coord -n ... lock`, or after `--` if it belongs to COMMAND."),
        (["lock", "--wiat", "3s", "/a"], "No such option '--wiat'. Did you mean one of: '--no-wait', '--wait'? "),
        (["sessions", "kill", "web"], "'web' is not a whole number."),
        (["dev", "--nodes", "0"], "0 is not from 1 to 9."),
        (["locks", "ls", "--limit", "0"], "0 is less than 1."),
    ],
)
def test_misspelt_command_or_option_gets_a_suggestion(arguments: list[str], hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == Exit.USAGE
    shown = capsys.readouterr().err
    assert hint in shown
    assert shown.count("\n") == 1


def test_error_for_an_out_of_range_flag_does_not_mention_urls(capfd: pytest.CaptureFixture[str]) -> None:
    assert run(["lock", "/a", "--ttl", "0", "--", "true"]) == Exit.USAGE
    shown = capfd.readouterr().err
    assert "must be from 500 milliseconds to 1 day" in shown
    assert "looks like" not in shown


@pytest.mark.parametrize(
    "arguments",
    [
        ["--url", "coords://h", "--cacert", "nope.pem", "status"],
        ["--token-file", "nope.pem", "status"],
        ["server", "--name", "n", "--data-dir", "d", "--init", "--token-file", "nope.pem"],
    ],
)
def test_missing_file_is_named_in_the_error(arguments: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd) -> None:
    monkeypatch.chdir(tmp_path)
    # A node sets these signal handlers for the rest of its process.  Later tests need the original ones.
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    code = run(arguments)
    for number, handler in handlers.items():
        signal.signal(number, handler)
    assert code in (Exit.USAGE, Exit.AUTH)
    shown = capfd.readouterr().err
    assert "nope.pem" in shown
    assert "Errno" not in shown


HELP_AND_COUNT = """
import sys
from coord_core.cli.main import run
run(["--help"])
heavy = {"asyncio", "msgspec", "rich", "sqlalchemy", "uvloop", "coord_core.client", "coord_core.server"} & set(sys.modules)
sys.exit(f"loaded: {heavy}" if heavy else 0)
"""


@pytest.mark.more
def test_help_imports_no_heavy_packages() -> None:
    """`coord --help` and shell completion must be quick."""
    found = subprocess.run([sys.executable, "-c", HELP_AND_COUNT], capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["nonsense"],
        ["lock", "/a"],
        ["lock", "/a", "--wait", "1s", "--no-wait", "--", "true"],
        ["--timeout", "5 parsecs", "status"],
        ["--url", "http://127.0.0.1", "status"],
        ["--url", "coord://h", "--cacert", "ca.pem", "status"],
        ["--url", "coord://h?ttl=1ms", "status"],
        ["dev", "--nodes", "20"],
        ["server"],
    ],
)
def test_wrong_usage_is_exit_code_2_and_says_what_is_wrong(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == Exit.USAGE
    shown = capsys.readouterr()
    assert shown.out == ""
    assert all(line.startswith("coord: ") for line in shown.err.splitlines())
    assert "Traceback" not in shown.err


@pytest.mark.more
@pytest.mark.parametrize(
    "arguments", [["status"], ["lock", "/a", "--no-wait", "--", "true"], ["topic", "subscribe", "/a", "--", "true"]]
)
def test_unreachable_cluster_is_exit_code_3_in_one_line(arguments: list[str], capfd: pytest.CaptureFixture[str]) -> None:
    """This uses capfd, because `lock` forks, and the output of its children counts, too."""
    found = subprocess.run(
        [sys.executable, "-m", "coord_core.cli.main", "-q", "--url", NOBODY, "--timeout", "500ms", *arguments],
        capture_output=True,
        text=True,
        check=False,
    )
    assert found.returncode == Exit.UNAVAILABLE, found.stderr
    assert found.stdout == ""
    assert len(found.stderr.splitlines()) == 1
    assert found.stderr.startswith("coord: ")


@pytest.mark.parametrize("arguments", [["status"], ["locks", "ls"], ["bus", "send", "/services", "upper", "hello"]])
def test_error_without_a_url_names_the_default_address(
    arguments: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As in a new terminal without COORD_URL."""
    monkeypatch.delenv("COORD_URL", raising=False)
    monkeypatch.setattr(target, "DEFAULT_URL", NOBODY)
    assert run(["--timeout", "500ms", *arguments]) == Exit.UNAVAILABLE
    assert f"no URL was given (--url or COORD_URL), so the default {NOBODY} was used" in capsys.readouterr().err


def test_missing_token_file_is_exit_code_4(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--token-file", "/nonexistent/token", "status"]) == Exit.AUTH
    assert "/nonexistent/token" in capsys.readouterr().err


def test_output_option_is_accepted_after_the_subcommand_too(capsys: pytest.CaptureFixture[str]) -> None:
    run(["-o", "json", "config", "check", "--name", "n1", "--data-dir", "/tmp/x"])
    before = capsys.readouterr().out
    run(["config", "check", "--name", "n1", "--data-dir", "/tmp/x", "-o", "json"])
    assert capsys.readouterr().out == before != ""


def test_traceback_is_shown_only_with_the_vv_option(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def broken(*_: object, **__: object) -> None:
        raise RuntimeError("a defect")

    monkeypatch.setattr(coord, "main", broken)
    assert run(["status"]) == Exit.FAILED
    assert capsys.readouterr().err == (
        "coord: unexpected RuntimeError: a defect; this is a bug: please report it with the traceback that -vv shows\n"
    )
    run(["-vv", "status"])
    assert "Traceback" in capsys.readouterr().err
    run(["lock", "/a", "--", "x", "-vv"])
    assert "Traceback" not in capsys.readouterr().err


def test_every_error_class_has_a_specific_exit_code() -> None:
    assert exit_of(errors.Unavailable("x")) == Exit.UNAVAILABLE
    assert exit_of(errors.NotLeader("x")) == Exit.UNAVAILABLE
    assert exit_of(errors.Busy("x")) == Exit.FAILED
    assert exit_of(errors.AuthenticationFailed("x")) == Exit.AUTH
    assert exit_of(errors.InvalidUrl("x")) == Exit.USAGE
    assert exit_of(errors.SessionExpired("x")) == Exit.LEASE_LOST
    assert exit_of(errors.WrongType("x")) == Exit.CONFLICT
    assert exit_of(errors.StorageFailed("x")) == Exit.FAILED
    assert exit_of(errors.StorageCorrupt("x")) == exit_of(errors.NodeSuspect("x")) == Exit.UNUSABLE_DATA


def test_every_setting_has_a_command_line_flag_unless_it_is_a_secret() -> None:
    """The flags are written down by hand so that `coord --help` need not load the configuration."""
    assert set(KEYS) | SECRETS == set(OPTIONS)


def test_config_show_names_where_each_value_comes_from(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: object
) -> None:
    monkeypatch.setenv("COORD_RAFT__HEARTBEAT", "60ms")
    monkeypatch.setenv("COORD_RAFT__TICK", "20ms")
    code = run(["config", "show", "--origin", "--name", "n1", "--data-dir", "/tmp/x", "-o", "plain"])
    shown = capsys.readouterr()
    assert code == Exit.OK, shown.err
    rows = [line.split("\t") for line in shown.out.splitlines()]
    assert ["name", "n1", "--name"] in rows
    assert ["raft.heartbeat", "60ms", "COORD_RAFT__HEARTBEAT"] in rows
    assert ["listen", "127.0.0.1:7400", "default"] in rows


def test_table_of_settings_is_as_wide_as_its_content(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """A program reads one setting per line, and a wrapped path is useless."""
    monkeypatch.setenv("COLUMNS", "40")
    directory = "/srv/" + "x" * 200
    assert run(["config", "show", "--origin", "--name", "n1", "--data-dir", directory]) == Exit.OK
    [line] = [line for line in capsys.readouterr().out.splitlines() if line.startswith("data_dir ")]
    assert line.split() == ["data_dir", directory, "--data-dir"]


def test_config_check_reports_all_errors_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["config", "check", "--listen", "0.0.0.0:1"]) == Exit.USAGE
    assert len(capsys.readouterr().err.splitlines()) > 2


def test_config_check_opens_the_configured_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Otherwise their errors would only show later, when the node is started."""
    words = ["config", "check", "--name", "n1", "--data-dir", str(tmp_path / "n1")]
    (tmp_path / "token").touch()
    named = {name: str(tmp_path / name) for name in ("token", "cert", "key", "ca")}
    words += ["--token-file", named["token"], "--tls.cert", named["cert"], "--tls.key", named["key"], "--tls.ca", named["ca"]]
    assert run(words) == Exit.USAGE
    assert capsys.readouterr().err.splitlines() == [
        f"coord: configuration: token_file {named['token']} is empty",
        *(
            f"coord: configuration: tls.{name} {named[name]} cannot be read: No such file or directory"
            for name in ("cert", "key", "ca")
        ),
    ]
    (tmp_path / "token").write_text("s3cret")
    for name in ("cert", "key", "ca"):
        (tmp_path / name).write_text("nothing")
    assert run(words) == Exit.USAGE
    said = capsys.readouterr().err
    assert f"tls.cert {named['cert']} and tls.key {named['key']}: not a certificate and its key (PEM, without a password)" in said
    assert f"tls.ca {named['ca']} is not a file with certificates (PEM)" in said


@pytest.mark.parametrize(
    ("token", "why"),
    [
        ("x" * 64, "repeats a single character"),
        ("s3cr3t-s3cr3t", "has fewer than 16 characters"),
        ("0123456789abcdef", ""),
    ],
)
def test_config_check_warns_of_a_token_that_is_easy_to_guess(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], token: str, why: str
) -> None:
    """The node starts with such a token, so it is not an error."""
    file = tmp_path / "token"
    file.write_text(f"{token}\n")
    file.chmod(0o640)
    assert run(["config", "check", "--name", "n1", "--data-dir", "d", "--token-file", str(file)]) == Exit.OK
    said = capsys.readouterr().err
    assert ("warning" in said, why in said) == (bool(why), True)
    assert token not in said


def test_config_check_warns_of_secrets_that_other_users_can_read(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["tls", "init", "--dir", str(tmp_path)]) == Exit.OK
    assert run(["tls", "node", "n1", "--host", "127.0.0.1", "--dir", str(tmp_path)]) == Exit.OK
    token, key, file = tmp_path / "token", tmp_path / "n1.key", tmp_path / "coord.toml"
    file.write_text(f'name = "n1"\ndata_dir = "/d"\n[tls]\ncert = "{tmp_path}/n1.pem"\nkey = "{key}"\nca = "{tmp_path}/ca.pem"\n')
    words = ["config", "check", "--config", str(file)]
    capsys.readouterr()
    assert run([*words, "--token-file", str(token)]) == Exit.OK
    assert "warning" not in capsys.readouterr().err
    for secret in (token, key):
        secret.chmod(0o644)
    assert run([*words, "--token-file", str(token)]) == Exit.OK
    said = capsys.readouterr().err
    assert [f"other users can read {path}:" in said for path in (token, key, file)] == [True, True, False]
    file.write_text(f'token = "{token.read_text().strip()}"\n{file.read_text()}')
    file.chmod(0o644)
    assert run(words) == Exit.OK
    assert f"other users can read {file}:" in capsys.readouterr().err


def test_config_check_reports_errors_of_settings_and_files_together(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A misspelt key does not hide a missing file, nor a certificate for another host."""
    file = tmp_path / "coord.toml"
    file.write_text('name = "n1"\ndata_dir = "/d"\ninit = true\nfounder = ["n1"]\n[raft]\nheartbeat = "70ms"\n', encoding="utf-8")
    named = {f"tls.{name}": str(tmp_path / name) for name in ("cert", "key", "ca")}
    words = ["config", "check", "--config", str(file), "--token-file", str(tmp_path / "token")]
    assert run([*words, *(word for key, path in named.items() for word in (f"--{key}", path))]) == Exit.USAGE
    assert capsys.readouterr().err.splitlines() == [
        f"coord: configuration: {file}: founder: unknown setting; did you mean founders?",
        "coord: configuration: raft.heartbeat (70ms) is not a multiple of raft.tick (50ms)",
        f"coord: configuration: token_file {tmp_path / 'token'} cannot be read: No such file or directory",
        *(f"coord: configuration: {key} {path} cannot be read: No such file or directory" for key, path in named.items()),
    ]
    made = ["--dir", str(tmp_path / "tls")]
    assert run(["tls", "init", *made]) == run(["tls", "node", "n1", "--host", "10.0.0.1", *made]) == Exit.OK
    good = ["--tls.cert", str(tmp_path / "tls" / "n1.pem"), "--tls.key", str(tmp_path / "tls" / "n1.key")]
    capsys.readouterr()
    assert run([*words, *good, "--listen", "0.0.0.0:7400", "--peer-advertise", "10.0.0.2:7400"]) == Exit.USAGE
    said = capsys.readouterr().err
    assert "advertise is missing" in said
    assert "cannot be read" in said
    assert "others will refuse it when they connect to 10.0.0.2" in said


def test_keyboard_interrupt_exits_with_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(main.coord, "main", interrupted)
    assert run(["status"]) == Exit.INTERRUPTED


def test_process_exits_without_a_final_garbage_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, that collection delays the exit of `coord dev` by several seconds."""
    frozen: list[bool] = []
    monkeypatch.setattr(main, "run", lambda: Exit.CONFLICT)
    monkeypatch.setattr(gc, "freeze", lambda: frozen.append(True))
    with pytest.raises(SystemExit) as ended:
        main.main()
    assert (ended.value.code, frozen) == (Exit.CONFLICT, [True])


@pytest.mark.more
@pytest.mark.parametrize("number", [0, 1, 2])
def test_closed_standard_stream_is_replaced_by_dev_null(number: int) -> None:
    """A stream is closed after `>&-`.  Programs that `coord` starts get /dev/null, too."""
    command = [*COORD, "config", "show", "--name", "n1", "--data-dir", "d"]
    code = f"import os; os.close({number}); os.execv({sys.executable!r}, {command!r})"
    run = subprocess.run([sys.executable, "-c", code], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert (run.returncode, run.stderr) == (0, "")
    assert bool(run.stdout) is (number != 1)


@pytest.mark.more
def test_status_watch_prints_each_update_even_if_stdout_is_a_pipe() -> None:
    with subprocess.Popen([*COORD, "--url", NOBODY, "status", "--watch"], stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        lines = [watching.stdout.readline() for _ in range(4)]
        watching.kill()
    assert lines[0].startswith("no node answers")
    assert lines[0] in lines[1:]


@pytest.mark.more
@pytest.mark.parametrize(
    ("arguments", "variables"),
    [(["--help"], {}), (["completion", "bash"], {}), ([], {"_COORD_COMPLETE": "zsh_source"})],
    ids=["help", "command", "completion"],
)
def test_closed_pipe_ends_the_command_without_an_error_message(arguments: list[str], variables: dict[str, str]) -> None:
    """As in `coord ... | head`."""
    reading, writing = os.pipe()
    os.close(reading)
    environment = os.environ | variables | {"PYTHONUNBUFFERED": ""}
    with open(writing, "wb") as pipe:
        ended = subprocess.run([*COORD, *arguments], env=environment, stdout=pipe, stderr=subprocess.PIPE, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (Exit.FAILED, "")
