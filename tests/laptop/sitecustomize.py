"""Takes away what only Linux has, so that Python finds no more than on macOS.

Python imports this at its start if this directory is in PYTHONPATH. Typeshed says what macOS lacks.
"""

import os
import signal
import socket
import sys
import sysconfig
import time
import types

MISSING = {
    os: (
        *("fdatasync", "posix_fallocate", "posix_fadvise", "memfd_create", "eventfd", "pidfd_open", "pipe2", "copy_file_range"),
        *("getrandom", "sched_getaffinity", "sched_setaffinity", "splice"),
        "P_PIDFD",
        *("O_DIRECT", "O_PATH", "O_TMPFILE", "O_NOATIME"),
    ),
    signal: ("sigtimedwait", "sigwaitinfo", "pidfd_send_signal", "SIGRTMIN", "SIGRTMAX"),
    socket: ("SOCK_CLOEXEC", "SOCK_NONBLOCK", "SO_PEERCRED", "TCP_USER_TIMEOUT", "TCP_KEEPIDLE", "TCP_QUICKACK"),
    time: ("CLOCK_BOOTTIME", "CLOCK_TAI"),
}


def hide(event: str, arguments: tuple[object, ...]) -> None:
    """There is no /proc, and no prctl(2)."""
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])
    if event == "ctypes.dlsym" and arguments[1] == "prctl":
        raise AttributeError("prctl")


for module, names in MISSING.items():
    for name in names:
        if hasattr(module, name):
            delattr(module, name)

# `os` defines this function when it is imported.  Where `sched_getaffinity` is missing, it is `cpu_count`.
os.process_cpu_count = os.cpu_count

# Here, Python finds its own files by the name of the system.
os.environ["_PYTHON_SYSCONFIGDATA_NAME"] = sysconfig._get_sysconfigdata_name()
# A module of macOS that Python's `urllib` imports there.
proxies = sys.modules["_scproxy"] = types.ModuleType("_scproxy")
proxies._get_proxy_settings = proxies._get_proxies = dict

sys.addaudithook(hide)
sys.platform = "darwin"
