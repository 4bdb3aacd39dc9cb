"""Runs commands in the test's process.  Use it with the fixture `machine`."""

import asyncio
import io
from contextlib import redirect_stderr, redirect_stdout
from types import SimpleNamespace

from coord_core.cli import own_node
from coord_core.cli.main import run
from tests.support.servers import TIMEOUT_S


def configure(**settings):
    own_node.CONFIG_FILE.write_text("".join(f'{key.replace("__", ".")} = "{value}"\n' for key, value in settings.items()))


def run_here(*words, code=0):
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        found = run(["--timeout", f"{TIMEOUT_S}s", *map(str, words)])
    assert found == code, err.getvalue()
    return SimpleNamespace(stdout=out.getvalue(), stderr=err.getvalue())


async def coord(*words, code=0):
    return await asyncio.to_thread(run_here, *words, code=code)
