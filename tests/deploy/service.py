"""Stands in for `systemctl` on a machine of `machines`: runs the unit that `coord install` has written.

Like systemd, `start` returns when the node has reported that it is ready.  It does not restart a node that has exited.
"""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent
#: The path at which a machine sees its own folder.  So a node's files are separate from those of the machine that runs the tests.
HERE = "/mnt"
_COORD_PATH_PATTERN = re.compile(r"(?<![\w/])/(?:etc|mnt|opt|var/lib|var/backups)/coord\b")
_SOCKET = "coord-service"
_START_S_MAX = 90
UNIT = Path("/etc/systemd/system/coord.service")
_PID = Path(HERE, "pid")
#: The last status that the node has reported before it was ready.
_STATUS = Path(HERE, "status")


def located(text: str) -> str:
    """Return a command or a file of the manual with the paths that it has on these machines."""
    return _COORD_PATH_PATTERN.sub(lambda found: HERE + found[0], text)


def unit(setting: str) -> str:
    """Return a setting of the unit."""
    (found,) = re.findall(rf"^{setting}=(.+)$", UNIT.read_text(), re.MULTILINE)
    return found


def main_pid() -> int:
    """Return the process of the running node, or 0."""
    with contextlib.suppress(OSError):
        pid = int(_PID.read_text())
        os.kill(pid, 0)
        return pid
    return 0


def start() -> int:
    if main_pid():
        return 0
    user = unit("User")
    state = f"/var/lib/{unit('StateDirectory')}"
    subprocess.run(["install", "-d", "-o", user, "-g", user, "-m", unit("StateDirectoryMode"), state], check=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel, Path(HERE, "journal").open("ab") as journal:
        channel.bind(f"\0{_SOCKET}")
        channel.settimeout(0.1)
        node = subprocess.Popen(
            ["sudo", "-u", user, *unit("ExecStart").split(), "--quick-start"],
            env={"PATH": os.environ["PATH"], "NOTIFY_SOCKET": f"@{_SOCKET}"} | dict([unit("Environment").split("=")]),
            stdin=subprocess.DEVNULL,
            stdout=journal,
            stderr=journal,
            start_new_session=True,
        )
        _PID.write_text(str(node.pid))
        end = time.monotonic() + _START_S_MAX
        while node.poll() is None and time.monotonic() < end:
            with contextlib.suppress(TimeoutError):
                said = dict(line.split("=", 1) for line in channel.recv(65536).decode().splitlines())
                if "STATUS" in said:
                    _STATUS.write_text(said["STATUS"])
                if "READY" in said:
                    return 0
    print(f"Job for coord.service failed: {node.returncode}", file=sys.stderr)
    return 1


def stop() -> int:
    if pid := main_pid():
        os.kill(pid, signal.SIGTERM)
    while main_pid():
        time.sleep(0.01)
    return 0


def reload() -> int:
    assert unit("ExecReload") == "kill -HUP $MAINPID"
    os.kill(main_pid(), signal.SIGHUP)
    return 0


if __name__ == "__main__":
    if sys.argv[1:] in (["daemon-reload"], ["--quiet", "enable", "coord"]):
        sys.exit(not UNIT.exists())
    if sys.argv[1] == "show":
        print(f"ActiveState={'active' if main_pid() else 'failed'}\nStatusText={_STATUS.read_text() if _STATUS.exists() else ''}")
        sys.exit()
    verb, name = sys.argv[1:]
    assert name == "coord"
    sys.exit({"start": start, "stop": stop, "restart": lambda: stop() or start(), "reload": reload}[verb]())
