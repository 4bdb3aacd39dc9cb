"""No command makes an expired access token valid again, and a rotation ends no valid one."""

import json
import time
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from coord_core.access.entries import HASHES_MAX, fingerprint, hash_of
from coord_core.cli.exits import Exit
from coord_core.cli.new_token import iso_time
from coord_core.config import ServerConfig
from coord_core.errors import AuthenticationFailed
from coord_core.server.auth.credentials import Credentials
from tests.cli.on_a_node import coord, run_here
from tests.support.servers import TIMEOUT_S, install

pytestmark = pytest.mark.usefixtures("machine")

FILE = Path("tokens.toml")
EXPIRY = "2100-01-01T00:00:00Z"
EXPIRY_MS = int(datetime(2100, 1, 1, tzinfo=UTC).timestamp()) * 1000
DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
def clock(tmp_path, monkeypatch):
    """The Unix time of commands and nodes.  It is late in its millisecond, so that rounding up would show."""
    clock = SimpleNamespace(ms=EXPIRY_MS - DAY_MS)
    monkeypatch.setattr(time, "time_ns", lambda: clock.ms * 1_000_000 + 900_000)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    monkeypatch.chdir(tmp_path)
    return clock


@pytest.fixture
async def node(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr("coord_core.client.operators.access._ANSWER_S", TIMEOUT_S)
    (node,) = await nodes.cluster("n1", token="own", access_file=install(tmp_path / FILE, "# end"))
    monkeypatch.setenv("COORD_URL", f"coord://own@{node.client_address}")
    return node


def accepted(tokens, node=None):
    credentials = node._credentials if node else Credentials(ServerConfig(token="own", access_file=FILE))
    credentials.read()
    found = []
    for token in tokens:
        try:
            credentials.rights_of(token)
        except AuthenticationFailed:
            continue
        found.append(token)
    return found


def write_file(tokens, expires):
    install(FILE, f'[anna]\nrole = "read"\nhashes = {[hash_of(each) for each in tokens]}\nexpires = {expires}\n# end\n')


@pytest.mark.parametrize("expires", [EXPIRY, "2100-01-01T00:00:00", "2100-01-01T02:00:00+02:00"])
@pytest.mark.parametrize("left_ms", [1, 0])
def test_command_and_node_agree_on_the_moment_of_expiry(clock, expires, left_ms):
    write_file(["old"], expires)
    clock.ms = EXPIRY_MS - left_ms
    before = accepted(["old"])
    done = run_here("tokens", "add", "anna", "--expires", "never")
    assert accepted(["old"]) == before == ["old"] * left_ms
    assert ("dropped" in done.stderr) == (not before)


@pytest.mark.parametrize("command", ["tokens", "access"])
async def test_add_names_the_dropped_tokens_which_do_not_count_for_the_maximum(clock, node, command):
    words = (command, "add", "anna", "--role", "read", "--token-only", "--expires")
    old = [(await coord(*words, "2100-01-01")).stdout.strip() for _ in range(HASHES_MAX)]
    clock.ms = EXPIRY_MS + DAY_MS
    done = await coord(*words, "never", "-o", "json")
    new = json.loads(done.stdout)["token"]
    assert accepted([*old, new], node) == [new]
    assert "dropped 4 tokens of anna that expired on 2100-01-01 00:00 UTC" in done.stderr
    for token in old:
        assert fingerprint(hash_of(token)) in done.stderr
        assert hash_of(token) not in done.stderr


@pytest.mark.parametrize("words", [("add", "anna", "--expires", "never"), ("revoke", "anna"), ("revoke", "anna", "--old")])
async def test_token_that_expired_in_the_file_does_not_fall_back_to_its_imported_copy(clock, node, words):
    write_file(["old"], "2200-01-01T00:00:00Z")
    await coord("access", "import", FILE)
    await coord("tokens", "add", "anna", "--expires", EXPIRY)
    clock.ms = EXPIRY_MS
    assert "coord access revoke anna" in (await coord("tokens", *words, code=Exit.CONFLICT)).stderr
    assert "coord access revoke anna" in (await coord("access", "import", FILE)).stderr
    assert accepted(["old"], node) == []
    await coord("access", "revoke", "anna", code=Exit.CONFLICT)  # the file still has the name
    await coord("tokens", *words)
    assert accepted(["old"], node) == []


async def test_name_that_expired_in_the_file_and_in_the_cluster_gets_a_new_token(clock, node):
    write_file(["old"], EXPIRY)
    await coord("access", "import", FILE)
    clock.ms = EXPIRY_MS
    new = (await coord("tokens", "add", "anna", "--expires", "never")).stdout.strip()
    await coord("access", "import", FILE, code=Exit.CONFLICT)
    assert accepted(["old", new], node) == [new]


async def test_revoking_old_tokens_warns_if_one_stays_valid_in_the_cluster(node):
    write_file(["old"], EXPIRY)
    await coord("access", "import", FILE)
    assert "stays valid" not in (await coord("tokens", "revoke", "anna", "--old")).stderr
    new = (await coord("tokens", "add", "anna")).stdout.strip()
    assert "an old token of anna stays valid" in (await coord("tokens", "revoke", "anna", "--old")).stderr
    assert accepted(["old", new], node) == ["old", new]
    await coord("access", "revoke", "anna", code=Exit.CONFLICT)  # the file still has the name
    assert accepted(["old", new], node) == [new]


STEPS = st.one_of(
    st.tuples(st.just("add"), st.sampled_from([1, 2, "never", None])),
    st.tuples(st.just("wait"), st.sampled_from([1, 2])),
    st.tuples(st.just("revoke"), st.booleans()),
)


@pytest.mark.more
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(st.lists(STEPS, min_size=5, max_size=20))
@example([("add", 1)] * 5 + [("wait", 1), ("add", None), ("revoke", True), ("add", "never")])
def test_token_is_valid_until_it_expires_or_is_revoked_and_never_again(clock, steps):
    FILE.write_text("# end\n")
    clock.ms = EXPIRY_MS
    issued, valid = [], []
    exists, expires_ms = False, None
    for action, argument in steps:
        if action == "wait":
            clock.ms += argument * DAY_MS
            if expires_ms is not None and expires_ms <= clock.ms:
                valid = []
        elif action == "revoke":
            options = ["--old"] if argument else []
            run_here("tokens", "revoke", "anna", *options, code=Exit.OK if exists else Exit.NOT_FOUND)
            valid = valid[-1:]
            if not argument:
                valid, exists, expires_ms = [], False, None
        else:
            words, new_ms = ["tokens", "add", "anna", "--role", "read", "--token-only"], expires_ms
            if argument is not None:
                new_ms = None if argument == "never" else clock.ms + argument * DAY_MS
                words += ["--expires", iso_time(new_ms) or "never"]
            if len(valid) == HASHES_MAX:
                run_here(*words, code=Exit.CONFLICT)
            elif new_ms is not None and new_ms <= clock.ms:
                run_here(*words, code=Exit.USAGE)
            else:
                issued.append(run_here(*words).stdout.strip())
                valid.append(issued[-1])
                exists, expires_ms = True, new_ms
        assert accepted(issued) == valid
