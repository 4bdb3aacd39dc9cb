"""Finding and killing programs by their mark."""

import errno
import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest
from celery.exceptions import ImproperlyConfigured
from coord_celery.config.settings import Settings
from coord_celery.pool import programs
from coord_celery.pool.processes import ProcessId
from coord_celery.pool.programs import RUN_NUMBER_MAX, RunMark
from coord_celery.pool.shared_state import process_started

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")


def mark(number):
    return RunMark(ProcessId(os.getpid(), process_started(os.getpid())), number)


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(programs, "WAIT_S", 60)
    started = []

    def start(mark, script="read line"):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        shell = subprocess.Popen(f"echo; {script}", shell=True, env=os.environb | mark.variables(), process_group=0, **pipes)
        started.append(shell)
        shell.stdout.readline()
        return shell

    yield start
    for shell in started:
        with shell, suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)


def test_only_programs_with_the_whole_mark_are_killed(start):
    """Run 4097 reuses one value of run 1, and the values of run 11 start with those of run 1."""
    earlier_process = mark(1).pool_process._replace(started=1)
    others = [start(each) for each in (mark(11), mark(4097), RunMark(earlier_process, 1))]
    own = [start(mark(1)), start(mark(4107))]
    killed = programs.kill([mark(1), mark(4107)])
    assert {program.pid for program in killed.found} == {shell.pid for shell in own}
    assert [shell.poll() for shell in own] == [-signal.SIGKILL] * 2
    assert [shell.poll() for shell in others] == [None] * 3


def test_marks_differ_but_have_few_values():
    marks = [tuple(mark(number).variables().values()) for number in range(1, RUN_NUMBER_MAX, 1021)]
    assert len(set(marks)) == len(marks)
    assert len(set().union(*marks)) <= 2 * 4096


@pytest.mark.parametrize("wait_s", [60, 0], ids=["in time", "the search is too slow"])
def test_children_that_start_during_the_search_are_killed(start, monkeypatch, wait_s):
    monkeypatch.setattr(programs, "WAIT_S", wait_s)
    shell = start(mark(1), "exec 3<&0; read line; (echo; read line <&3) & wait")
    search = programs._search

    def search_and_fork(marks):
        monkeypatch.setattr(programs, "_search", search)
        found = search(marks)
        shell.stdin.write(b"\n")
        shell.stdin.flush()
        shell.stdout.readline()
        return found

    monkeypatch.setattr(programs, "_search", search_and_fork)
    assert len(programs.kill([mark(1)]).found) == 2
    assert shell.stdout.read() == b""  # no process has the pipe open


def test_program_that_does_not_end_is_named_in_a_warning(start, monkeypatch, caplog):
    shell = start(mark(1))
    monkeypatch.setattr(programs, "WAIT_S", 0)
    monkeypatch.setattr(ProcessId, "send_signal", lambda *_: True)
    programs.kill_and_log([mark(1)], "task backup")
    assert f"may overlap the next run: pid {shell.pid}" in caplog.text


def test_error_of_the_search_is_a_warning(monkeypatch, caplog):
    def search(marks):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(programs, "_search", search)
    programs.kill_and_log([mark(1)], "task backup")
    assert "cannot kill the programs of task backup" in caplog.text


def test_later_process_with_the_same_pid_gets_no_signal(start):
    shell = start(mark(1))
    earlier = ProcessId(shell.pid, process_started(shell.pid) - 1)
    assert earlier.has_ended()
    assert not earlier.send_signal(signal.SIGKILL)


def test_text_as_setting_is_refused(app):
    app.conf.coord_kill_programs = "False"
    with pytest.raises(ImproperlyConfigured, match="coord_kill_programs must be True or False"):
        Settings.read(app)


def test_without_pidfds_a_pid_that_another_user_has_reused_counts_as_ended(monkeypatch):
    def refuse(pid, signum):
        raise PermissionError

    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(os, "kill", refuse)
        assert not ProcessId(os.getpid(), 1).send_signal(0)
