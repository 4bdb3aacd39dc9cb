"""Pidfds work with every build of Python for Linux.  Those of conda lack the functions for them."""

import os
import select
import signal
import subprocess
import sys

import pytest

from coord_core.system import pidfds

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has pidfds")


@pytest.fixture(autouse=True, params=["this Python", "without its functions"])
def python(request, monkeypatch):
    if request.param != "this Python":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def test_pidfd_signals_its_process_and_reports_its_end():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = pidfds.open_pidfd(process.pid)
        assert not os.get_inheritable(pidfd)
        assert select.select([pidfd], [], [], 0)[0] == []
        pidfds.send_signal(pidfd, signal.SIGKILL)
        assert select.select([pidfd], [], [], 60)[0] == [pidfd]
    assert process.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        pidfds.send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)


def test_process_that_has_ended_has_no_pidfd():
    with subprocess.Popen(["true"]) as process:
        pass
    with pytest.raises(ProcessLookupError):
        pidfds.open_pidfd(process.pid)
