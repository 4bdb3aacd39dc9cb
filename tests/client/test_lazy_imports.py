"""coord works in a program that makes all imports lazy, with `-X lazy_imports=all` or `PYTHON_LAZY_IMPORTS=all`."""

import os
import subprocess
import sys

import pytest

import coord_core
from tests.client.child_processes import ROOT
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev

pytestmark = [pytest.mark.more, pytest.mark.skipif(sys.version_info < (3, 15), reason="Python 3.14 has no lazy imports")]

#: `await` and `async` are removed for the blocking client.
USE_EACH_RESOURCE = """
import asyncio, pickle, sys
import coord_core

async def main():
    async with coord_core.connect_async(sys.argv[1]) as client:
        async with client.lock("/lock") as grant, client.semaphore("/permits", 2), client.read_write_lock("/rw").write():
            assert (await client.lock("/lock").holder()).token == grant.token
            assert len((await client.list_locks()).rows) >= 2
        try:
            await client.lock("/lock").release()
        except coord_core.NotHolder:
            print("refused")

        @client.lock("/accounts/{account}").guards
        async def guarded(account):
            return account

        assert await guarded("acme") == "acme"
        assert await client.rate_limiter("/rate", 5, 1).try_acquire()
        async with client.election("/election").lead() as leadership:
            assert leadership.is_leader_locally()
        group = client.group("/group")
        group.callback("greet")(lambda: "hello")
        assert await group.member(await group.join()).execute("greet") == "hello"
        await client.bus("/bus").consumer("shout", str.upper)
        assert await client.bus("/bus").producer("shout").send("a") == "A"
        await client.topic("/topic").publish(b"message")
        async with client.topic("/topic").subscribe("earliest", group="readers") as messages:
            assert (await messages.wait_message()).payload == b"message"
        await client.value("/value").set(b"1")
        async with client.value("/value").watch() as changes:
            async for found in changes:
                assert found.value == b"1"
                break
        assert await client.counter("/counter").add(2) == 2
        await client.barrier("/barrier", 1).wait()
        await client.latch("/latch", 1).count_down()
        await client.parking("/lot").park("key", "id", b"work", lock="/lock")
        assert (await client.status()).leader is not None
        assert pickle.loads(pickle.dumps(client.lock("/lock"))).path == "/lock"

asyncio.run(main())
"""
PROGRAMS = {
    "async": USE_EACH_RESOURCE,
    "blocking": USE_EACH_RESOURCE.replace("await ", "").replace("async ", "").replace("_async", "").replace("asyncio.run", ""),
}


def run(*command: str) -> str:
    """Run a command whose child processes have lazy imports, too."""
    environment = {**os.environ, "PYTHON_LAZY_IMPORTS": "all"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def python(program: str, *arguments: str) -> str:
    return run(sys.executable, "-c", program, *arguments)


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_each_resource_works(program: str, cluster: Dev):
    assert python(program, cluster.url) == "refused\n"


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_each_resource_works_on_an_embedded_node(program: str, tmp_path):
    assert python(program, f"coord+embedded://{tmp_path}") == "refused\n"


def test_each_resource_works_if_the_program_sets_its_own_filter_later(cluster: Dev):
    start = "import coord_core, sys; coord_core.CoordError; sys.set_lazy_imports_filter(lambda *_: True)"
    assert python(start + PROGRAMS["blocking"], cluster.url) == "refused\n"


@pytest.mark.parametrize(
    "program",
    [
        "from coord_core import Client",
        "from coord_core import *",
        "import coord_core; assert {'Client', 'LockLost'} <= set(dir(coord_core)); Client = vars(coord_core)['Client']",
    ],
    ids=["by name", "star", "dir"],
)
def test_public_names_are_the_real_objects(program: str):
    assert python(f"{program}\nprint(Client('coord://127.0.0.1:1').lock('/a').path)") == "/a\n"


def test_public_names_are_the_same_as_without_lazy_imports():
    assert python("import coord_core; print(*coord_core.__all__)").split() == coord_core.__all__


def test_hooks_of_the_client_are_installed_before_its_first_call():
    """They must not miss the garbage collection in which a lock is first released."""
    program = "import coord_core, gc; coord_core.connect('coord://127.0.0.1:1'); print(len(gc.callbacks))"
    assert python(program) == "3\n"


def test_imports_of_the_program_stay_as_its_own_filter_says():
    program = """
import sys
sys.set_lazy_imports_filter(lambda importer, name, fromlist: name != "colorsys")
import coord_core
coord_core.Client
import colorsys, wave
print("colorsys" in sys.modules, "wave" in sys.modules)
"""
    assert python(program) == "True False\n"


@pytest.mark.parametrize("call", ["hold()", "atexit.register(hold)"], ids=["in the program", "first in an atexit function"])
def test_client_is_closed_at_exit(call: str, cluster: Dev):
    hold = "import atexit, coord_core, sys\ndef hold(): print(coord_core.connect(sys.argv[1]).lock('/held').acquire().path)\n"
    assert python(hold + call, cluster.url) == "/held\n"
    with coord_core.connect(cluster.url) as client:
        assert not client.lock("/held").locked()


def test_command_works(cluster: Dev):
    assert run(*COORD, "--url", cluster.url, "lock", "/job", "--", "echo", "locked") == "locked\n"
    assert "leader" in run(*COORD, "--url", cluster.url, "status")
