"""`python -m tests.support.cluster.die_with_parent PARENT COMMAND...`: executes COMMAND, which the kernel kills when PARENT exits.

Nodes run in their own process groups and namespaces, and a test that is killed must not leave them behind.  This is a separate
program rather than a function between fork and exec, because the parent has threads.
"""

import os
import sys
from collections.abc import Sequence

from coord_core.system.parent_death import die_with_parent


def tied_to_parent(command: Sequence[str]) -> list[str]:
    """Return a command line that runs `command` for as long as this process lives.  Start it from the main thread: the kernel
    treats the exit of the starting thread as the exit of the parent.
    """
    return [sys.executable, "-m", "tests.support.cluster.die_with_parent", str(os.getpid()), *command]


if __name__ == "__main__":
    die_with_parent(int(sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])
