"""`coord lock` at a terminal: reading input, Ctrl-C, Ctrl-Z and `fg`.  A pseudo-terminal simulates the keyboard."""

import os
import pty
import select
import time

import pytest

from tests.support.dev_cluster import COORD, Dev

pytestmark = pytest.mark.more

SHELL = ["/bin/bash", "--norc", "--noprofile", "--noediting", "-i"]


class Terminal:
    """A program in a session of its own, with a terminal that the test types at."""

    def __init__(self, words: list[str]) -> None:
        self.pid, self._keyboard = pty.fork()
        if self.pid == 0:
            os.execv(words[0], words)
        self._seen = b""

    def type(self, text: str) -> None:
        os.write(self._keyboard, text.encode())

    def expect(self, text: str, seconds: float = 60) -> None:
        """Wait until `text` is shown, after the text that was expected before."""
        wanted, end = text.encode(), time.monotonic() + seconds
        while wanted not in self._seen:
            assert time.monotonic() < end, f"{text!r} was not shown; what was: {self._seen!r}"
            if select.select([self._keyboard], [], [], 0.1)[0]:
                self._seen += os.read(self._keyboard, 4096)
        self._seen = self._seen[self._seen.index(wanted) + len(wanted) :]

    def exit_code(self) -> int:
        _, status = os.waitpid(self.pid, 0)
        os.close(self._keyboard)
        return os.waitstatus_to_exitcode(status)


def lock_words(cluster: Dev, name: str, *command: str) -> list[str]:
    """Return a quiet command line: notes would appear between the typed text and the command's output."""
    return [*COORD, "--quiet", "--url", cluster.url, "lock", name, "--", *command]


def test_command_that_reads_gets_the_terminal(cluster: Dev) -> None:
    terminal = Terminal(lock_words(cluster, "/read", "sh", "-c", "echo ready; read line; echo got $line"))
    terminal.expect("ready")
    terminal.type("hello\n")
    terminal.expect("got hello")
    assert terminal.exit_code() == 0


def test_control_c_reaches_a_command_that_never_touched_the_terminal(cluster: Dev) -> None:
    terminal = Terminal(lock_words(cluster, "/interrupt", "sh", "-c", "echo ready; exec sleep 600"))
    terminal.expect("ready")
    terminal.type("\x03")
    assert terminal.exit_code() == 130


def test_control_z_gives_the_shell_back_and_fg_continues_the_command(cluster: Dev) -> None:
    terminal = Terminal(SHELL)
    terminal.type("PS1='PRO''MPT '\n")
    terminal.expect("PROMPT ")
    terminal.type(" ".join(lock_words(cluster, "/suspend", "cat")) + "\n")
    terminal.expect("-- cat")
    terminal.type("one\n")
    terminal.expect("one\r\none\r\n")  # the line appears twice: the terminal echoes it, and `cat` writes it
    terminal.type("\x1a")
    terminal.expect("PROMPT ")
    terminal.type("fg\n")
    terminal.expect("-- cat\r\n")
    terminal.type("two\n")
    terminal.expect("two\r\ntwo\r\n")
    terminal.type("\x04")
    terminal.expect("PROMPT ")
    terminal.type("echo code $?\n")
    terminal.expect("code 0")
    terminal.type("exit\n")
    assert terminal.exit_code() == 0


def test_control_c_ends_the_wait_for_background_processes(cluster: Dev) -> None:
    """The command has had the terminal, and its background process ignores SIGINT."""
    script = "echo ready; read line; sleep 600 &"
    terminal = Terminal([*COORD, "--url", cluster.url, "lock", "/background", "--kill-after", "0.1", "--", "sh", "-c", script])
    terminal.expect("ready")
    terminal.type("\n")
    terminal.expect("waiting for the background processes of sh: sleep")
    terminal.type("\x03")
    terminal.expect("SIGINT has stopped its background processes")
    assert terminal.exit_code() == 130
