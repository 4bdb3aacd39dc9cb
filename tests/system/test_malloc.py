"""`map_large_blocks` changes its whole process, so these tests start other ones."""

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.more

#: Prints by how many KiB the heap grows for a hundred blocks of 200 KiB, after a larger block was freed.
GROWTH = """
import ctypes

sbrk = ctypes.CDLL(None).sbrk
sbrk.restype = ctypes.c_void_p
freed = bytearray(2**20)
del freed
before = sbrk(0)
blocks = [bytearray(200 * 1024) for _ in range(100)]
print((sbrk(0) - before) // 1024)
"""
CALL = "from coord_core.system.malloc import map_large_blocks\nmap_large_blocks()\n"


def run(program: str) -> str:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_large_blocks_do_not_extend_the_heap():
    assert int(run(GROWTH)) > 10_000
    assert int(run(CALL + GROWTH)) < 1_000


@pytest.mark.parametrize(
    "lack",
    ["import sys\nsys.modules['ctypes'] = None\n", "import ctypes\nctypes.CDLL = lambda _: object()\n"],
    ids=["ctypes", "mallopt"],
)
def test_missing_ctypes_or_mallopt_is_ignored(lack):
    assert run(lack + CALL + "print('running')") == "running\n"
