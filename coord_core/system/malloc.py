"""Keeps glibc's heap from growing in a process that runs for long (ADR 132)."""

import sys
from contextlib import suppress

# The parameters of mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

#: glibc's own initial value.
_LARGE_BLOCK_BYTES = 128 * 1024
#: With less, glibc would shrink the heap after each burst of work, and extend it for the next one.
_SPARE_BYTES = 4 * 1024 * 1024


def map_large_blocks() -> None:
    """Let a large block get a mapping of its own, if the heap has no room for it.  Without glibc, this does nothing.

    By default, glibc stops doing so once such a block was freed, and extends the heap instead.  Small blocks that live for long
    then settle in the new part.  So the next large block finds no room either, although much of the heap is free.
    """
    if sys.platform == "linux":
        with suppress(ImportError, AttributeError):  # Python can be built without ctypes, and musl has no mallopt
            import ctypes

            mallopt = ctypes.CDLL(None).mallopt
            mallopt(_M_MMAP_THRESHOLD, _LARGE_BLOCK_BYTES)
            mallopt(_M_TRIM_THRESHOLD, _SPARE_BYTES)
