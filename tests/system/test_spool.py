"""A log whose reader does not read stops nothing."""

import os
import re
import threading

import pytest

from coord_core.system import spool
from coord_core.system.spool import SpooledStream

LINES = 20_000


@pytest.fixture
def pipe():
    reading, writing = os.pipe()
    with open(reading) as reader, open(writing, "w") as writer:
        yield reader, SpooledStream(writer, 0.0, str)


def flood(stream):
    for number in range(LINES):
        print(f"line {number} {'x' * 100}", file=stream)


def test_oldest_lines_are_dropped_and_counted(pipe) -> None:
    reader, stream = pipe
    flood(stream)
    seen = dropped = 0
    while not (line := reader.readline()).startswith(f"line {LINES - 1} "):
        if notice := re.search(r"lines dropped here: (\d+)", line):
            dropped += int(notice[1])
        else:
            assert line == f"line {seen + dropped} {'x' * 100}\n"
            seen += 1
    assert dropped > 0
    assert seen + dropped == LINES - 1


def test_drain_gives_up_without_a_reader_and_keeps_the_last_lines(pipe, monkeypatch) -> None:
    reader, stream = pipe
    monkeypatch.setattr(spool, "DRAIN_S", 0.01)
    flood(stream)
    assert not stream.spool.drain()
    lines = list(iter(reader.readline, f"line {LINES - 1} {'x' * 100}\n"))
    assert len(lines) < 1_000


def test_drain_returns_when_all_items_are_written(monkeypatch) -> None:
    monkeypatch.setattr(spool, "DRAIN_S", 3600)
    written, may_write = [], threading.Event()
    queue = spool.Spool(lambda items, _: may_write.wait() and written.extend(items))
    for number in range(3):
        queue.put(number, 1)
    may_write.set()
    assert queue.drain()
    assert written == [0, 1, 2]
