"""Splits a page into runnable blocks, and does what a reader would do with them.

    ```python                    is run, and prints what the comments `# prints` say
    ```python title="tasks.py"   is written into that file
    ```console                   lines with `$ ` are run, and print the lines under them; numbers may differ, `...` is anything

A command that ends with `# until Ctrl-C` keeps running in a terminal of its own.  Where the same command appears again, that
terminal's output is checked again, and it is interrupted at `^C`.  The `export` lines that it prints are applied.
"""

import contextlib
import io
import itertools
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from coord_core import Client
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from tests.support.dev_cluster import without_waiting_notes
from tests.support.waiting import until

_BLOCK = re.compile(r'^```(python|console)(?: title="([^"]+)")?\n(.*?)^```$', re.MULTILINE | re.DOTALL)
_PRINTS_COMMENT_PATTERN = re.compile(r"# prints (.+)$", re.MULTILINE)
_EXIT_CODE = re.compile(r"# exit code (\d+)$")
_EXPORT = re.compile(r"^ *export (\w+)=(.+)$", re.MULTILINE)
_UNTIL_CTRL_C = "# until Ctrl-C"
_CTRL_C = "^C"
#: The cluster URL that all examples use.
URL = "coord://h1:7400,h2:7400,h3:7400"
_TIMEOUT_S = 90


@dataclass(frozen=True, slots=True)
class Block:
    language: str
    #: The name of the file that the block is written to; empty if it is run.
    title: str
    text: str
    #: The block's line number in the page.
    line: int


def blocks_of(page: str) -> list[Block]:
    """Return the blocks of Python or of a shell, in order."""
    return [Block(match[1], match[2] or "", match[3], page.count("\n", 0, match.start()) + 1) for match in _BLOCK.finditer(page)]


class Terminal:
    """A command that a reader leaves running."""

    def __init__(self, command: str, environment: Mapping[str, str], directory: Path) -> None:
        self._command = command
        with tempfile.NamedTemporaryFile(dir=directory, prefix="terminal-", delete=False) as output:
            self._output = Path(output.name)
            self._process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                env=environment,
                cwd=directory,
                stdout=output,
                stderr=subprocess.STDOUT,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )

    def printed(self) -> str:
        return self._output.read_text()

    def wait_for(self, lines: Sequence[str]) -> None:
        """Wait until the command has printed the lines that the page shows, or anything if it shows none."""
        until(lambda: self._has_printed(lines), f"what `{self._command}` says", timeout_s=_TIMEOUT_S)

    def _has_printed(self, lines: Sequence[str]) -> bool:
        printed = self.printed()
        if is_shown(lines, printed) if lines else printed:
            return True
        assert self._process.poll() is None, f"`{self._command}` ended with {self._process.returncode}:\n{printed}"
        return False

    def interrupt(self) -> None:
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGINT)
            self._process.wait(timeout=_TIMEOUT_S)


def is_shown(lines: Sequence[str], printed: str) -> bool:
    """Return whether the output matches the page: numbers and widths of columns may differ, and `...` is anything."""
    want, got = (re.sub(r"\d+", "0", " ".join(text.split())) for text in ("\n".join(lines), printed))
    return re.fullmatch(".*".join(re.escape(part.strip()) for part in want.split("...")), got) is not None


class Reader:
    """Runs the blocks of a page in order, with one Python namespace, one environment and one working directory."""

    def __init__(self, page: Path, cluster_url: str, elsewhere: Mapping[str, str], directory: Path) -> None:
        """`elsewhere`: further texts in the page, and what replaces each in this test."""
        self._page = page
        self._places = {URL: cluster_url, **elsewhere}
        self._directory = directory
        self.names: dict[str, Any] = {}
        scripts = str(Path(sys.executable).parent)
        self._environment = {**os.environ, "COORD_URL": f"{cluster_url}/app", "PATH": f"{scripts}:{os.environ['PATH']}"}
        self._terminals: dict[str, Terminal] = {}

    def read(self) -> None:
        """Run all blocks of the page."""
        for block in blocks_of(self._page.read_text()):
            self.do(block)

    def do(self, block: Block) -> None:
        if block.title:
            (self._directory / block.title).write_text(self._substitute_local_values(block.text))
        elif block.language == "python":
            self._run_python(block)
        else:
            for part in re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]:
                line, *shown = part.rstrip().splitlines()
                self._run_command(line, shown)

    def close(self) -> None:
        """Stop everything that is still running, in reverse order."""
        for terminal in reversed(self._terminals.values()):
            terminal.interrupt()
        for thing in self.names.values():
            if isinstance(thing, Client):
                thing.close()

    def _substitute_local_values(self, text: str) -> str:
        for there, here in self._places.items():
            text = text.replace(there, here)
        return text

    # --- Python ------------------------------------------------------------------------------------------------------------------

    def _run_python(self, block: Block) -> None:
        code = compile("\n" * block.line + self._substitute_local_values(block.text), str(self._page), "exec")
        printed = io.StringIO()
        with contextlib.redirect_stdout(printed):
            exec(code, self.names)
        lines = iter(printed.getvalue().splitlines())
        for expected in _PRINTS_COMMENT_PATTERN.findall(block.text):
            assert expected in lines, f"{self._page}:{block.line}: {expected!r} was not printed, but:\n{printed.getvalue()}"

    # --- shell commands -----------------------------------------------------------------------------------------------------------

    def _run_command(self, line: str, shown: Sequence[str]) -> None:
        line = self._substitute_local_values(line)
        command = line.removesuffix(_UNTIL_CTRL_C).rstrip()
        if exported := _EXPORT.match(line):
            self._environment[exported[1]] = exported[2]
        elif line.endswith(_UNTIL_CTRL_C) or command in self._terminals:
            self._check_terminal(command, shown)
        else:
            expected = _EXIT_CODE.search(line)
            words = shlex.split(line, comments=True)
            here = words[0] == "coord" and "--" not in words

            def run_once() -> tuple[int, str] | None:
                """Return None if the cluster is electing a leader: the command had no effect, and may be retried."""
                code, printed = self._run_in_process(words[1:]) if here else self._run_in_shell(line)
                return None if code == Exit.UNAVAILABLE else (code, printed)

            code, printed = until(run_once, f"an answer to `{line}`", timeout_s=_TIMEOUT_S)
            printed = without_waiting_notes(printed)
            assert code == (int(expected[1]) if expected else 0), (line, code, printed)
            assert not shown or is_shown(shown, printed), f"{self._page}: {line} says:\n{printed}"

    def _run_in_process(self, words: list[str]) -> tuple[int, str]:
        """Run a `coord` command in this process, because an interpreter takes longer to start than the command to run."""
        printed = io.StringIO()
        with (
            mock.patch.dict(os.environ, self._environment),
            contextlib.redirect_stdout(printed),
            contextlib.redirect_stderr(printed),
        ):
            return run(words), printed.getvalue()

    def _run_in_shell(self, line: str) -> tuple[int, str]:
        done = subprocess.run(
            ["bash", "-c", line],
            env=self._environment,
            cwd=self._directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
        return done.returncode, done.stdout

    def _check_terminal(self, command: str, shown: Sequence[str]) -> None:
        if command not in self._terminals:
            self._terminals[command] = Terminal(command, self._environment, self._directory)
        terminal = self._terminals[command]
        before = [*itertools.takewhile(lambda line: line != _CTRL_C, shown)]
        terminal.wait_for(before)
        if self._substitute_local_values(command).startswith("coord dev"):
            # `coord dev` prints the URL last, after the lines that a page shows.
            _, url = until(lambda: _EXPORT.search(terminal.printed()), "the URL of the cluster", timeout_s=_TIMEOUT_S).groups()
            # Use a long TTL, so that a program keeps its locks if the machine stalls for some seconds.
            self._environment["COORD_URL"] = f"{url}?ttl=5m&timeout=1m"
        if len(before) < len(shown):
            self._terminals.pop(command).interrupt()
            assert is_shown([line for line in shown if line != _CTRL_C], terminal.printed()), terminal.printed()


@contextlib.contextmanager
def reader(page: Path, cluster_url: str, directory: Path, elsewhere: Mapping[str, str] | None = None) -> Iterator[Reader]:
    """Read `page` in `directory`, with this cluster in place of the one of the examples."""
    found = Reader(page, cluster_url, elsewhere or {}, directory)
    try:
        yield found
    finally:
        found.close()
