"""Makes standard input, output and error usable, whatever the shell or another program has done to them."""

import os
import stat
import sys
from io import TextIOWrapper

from coord_core.cli.exits import CommandFailed, Exit


def open_missing() -> None:
    """Replace those that are closed, as after `>&-`, by /dev/null.

    Otherwise Python has none, and the next file or connection gets its number, so that programs which we start would write to it.
    """
    for number, (name, mode) in enumerate({"stdin": "r", "stdout": "w", "stderr": "w"}.items()):
        if getattr(sys, name) is None:
            opened = os.open(os.devnull, os.O_RDWR)
            os.dup2(opened, number)
            if opened != number:
                os.close(opened)
            os.set_inheritable(number, True)
            setattr(sys, name, os.fdopen(number, mode))


def escape_unprintable() -> None:
    """Let stdout escape what its encoding does not have, such as `é` in a lock's name, as stderr does.  Otherwise `print` fails."""
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def make_output_private() -> None:
    """If stdout is a file, let only its owner use it.  Call this before a command makes or prints a secret."""
    try:
        number = sys.stdout.fileno()
    except OSError:
        return  # a program has replaced stdout by a buffer
    mode = os.fstat(number).st_mode
    if not stat.S_ISREG(mode) or not mode & (stat.S_IRWXG | stat.S_IRWXO):
        return
    try:
        os.fchmod(number, mode & stat.S_IRWXU)
    except OSError as error:
        why = f"other users can use the file that gets the output, and its mode cannot be changed ({error.strerror})"
        raise CommandFailed(Exit.FAILED, f"{why}: write the secret into a file of your own") from error
