"""The guard in a script, on a real Redis."""

import contextlib
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import pytest_asyncio
import redis
import redis.asyncio
from redis.crc import key_slot

from coord_core.errors import InvalidRequest, OutcomeUnknown, StaleToken
from coord_core.fencing import AsyncRedisFences, RedisFences
from coord_core.fencing.tokens import fencing_of
from coord_core.server.ports import reserve
from tests.support.databases.fencing_servers import redis_server
from tests.support.waiting import until

NAME = "/jobs/nightly"
APPEND = "return redis.call('RPUSH', KEYS[1], ARGV[1])"


@pytest.fixture
def fences(redis_client: redis.Redis) -> RedisFences:
    return RedisFences(redis_client)


def test_set_refuses_a_smaller_token_and_writes_nothing(redis_client: redis.Redis, fences: RedisFences):
    for token in (5, 5, 9):
        fences.set("report", f"by {token}", token, name=NAME)
    with pytest.raises(StaleToken) as caught:
        fences.set("report", "late", 8, name=NAME)
    assert (caught.value.name, caught.value.token, caught.value.newest) == (NAME, 8, 9)
    assert redis_client.get("report") == b"by 9"
    assert (fences.newest(NAME), fences.newest("/another")) == (9, None)


def test_adjacent_tokens_below_2_to_the_53_are_distinguished(fences: RedisFences):
    """Lua counts in doubles; the greatest token is still exact, and comes back as it was written."""
    greatest = 2**53 - 1
    fences.check(greatest, name=NAME)
    with pytest.raises(StaleToken) as caught:
        fences.check(greatest - 1, name=NAME)
    assert caught.value.newest == fences.newest(NAME) == greatest


def test_user_script_runs_after_the_token_check(redis_client: redis.Redis, fences: RedisFences):
    """It sees its own keys and arguments only, and what it returns is returned."""
    assert fences.fenced(APPEND, 9, name=NAME, keys=["log"], args=["new"]) == 1
    with pytest.raises(StaleToken):
        fences.fenced(APPEND, 8, name=NAME, keys=["log"], args=["late"])
    assert fences.fenced("return #KEYS .. ' ' .. #ARGV", 9, name=NAME, keys=["a", "b"], args=[1, 2, 3]) == b"2 3"
    assert redis_client.lrange("log", 0, -1) == [b"new"]


def test_a_script_runs_once_although_the_client_sends_it_again(
    redis_client: redis.Redis, fences: RedisFences, monkeypatch: pytest.MonkeyPatch
):
    """redis-py does that if no response arrives."""
    fences.fenced(APPEND, 9, name=NAME, keys=["log"], args=["first"])
    evalsha = redis_client.evalsha

    def send_twice(*arguments: object) -> object:
        evalsha(*arguments)
        return evalsha(*arguments)

    monkeypatch.setattr(redis_client, "evalsha", send_twice)
    with pytest.raises(OutcomeUnknown, match="has run once"):
        fences.fenced(APPEND, 9, name=NAME, keys=["log"], args=["second"])
    assert redis_client.lrange("log", 0, -1) == [b"first", b"second"]


def test_a_refused_script_is_refused_again_if_the_client_sends_it_again(
    redis_client: redis.Redis, fences: RedisFences, monkeypatch: pytest.MonkeyPatch
):
    """The script has never run, so the caller must not get an error that says it has."""
    fences.fenced(APPEND, 9, name=NAME, keys=["log"], args=["new"])
    evalsha = redis_client.evalsha
    monkeypatch.setattr(redis_client, "evalsha", lambda *arguments: (evalsha(*arguments), evalsha(*arguments))[1])
    with pytest.raises(StaleToken):
        fences.fenced(APPEND, 8, name=NAME, keys=["log"], args=["late"])


@pytest.mark.parametrize("name", ["/jobs", "{report}", "/a{b}c"])
def test_all_keys_of_a_script_are_in_one_slot_of_a_cluster(name: str):
    fences = RedisFences(MagicMock(spec=redis.RedisCluster))
    fencing = fencing_of(1, name)
    key = fences._call_key(fencing)
    assert key_slot(key.encode()) == key_slot(fences.key(name).encode())
    assert key.startswith("coord:fence:"), "a user may have rights for this prefix only"


@pytest.mark.parametrize(("body", "result"), [("", None), ("return nil", None), ("return {1, 2}", [1, 2]), ("return 0", 0)])
def test_no_script_result_is_mistaken_for_a_refusal(fences: RedisFences, body: str, result: object):
    assert fences.fenced(body, 9, name=NAME) == result


def test_script_may_end_with_a_comment(fences: RedisFences):
    assert fences.fenced("return 1 -- done", 9, name=NAME) == 1


@pytest.mark.parametrize("body", ["return redis.error_reply('NO no')", "error('NO no')", "return redis.call('RPUSH', 'x')"])
def test_failing_script_raises_the_redis_error(fences: RedisFences, body: str):
    with pytest.raises(redis.ResponseError):
        fences.fenced(body, 9, name=NAME)


def test_script_missing_from_the_cache_is_sent_again(redis_client: redis.Redis, fences: RedisFences):
    """Redis forgets scripts after a restart, a failover or SCRIPT FLUSH.  Once it is sent again, its hash is enough."""
    fences.set("report", "one", 5, name=NAME)
    redis_client.script_flush()
    fences.set("report", "two", 6, name=NAME)
    before = redis_client.info("commandstats")
    fences.set("report", "three", 7, name=NAME)
    after = redis_client.info("commandstats")
    assert after["cmdstat_evalsha"]["calls"] == before["cmdstat_evalsha"]["calls"] + 1
    assert after["cmdstat_eval"] == before["cmdstat_eval"]


def test_token_is_kept_forever_by_default(redis_client: redis.Redis, fences: RedisFences):
    fences.check(9, name=NAME)
    assert redis_client.pttl(fences.key(NAME)) == -1
    short = RedisFences(redis_client, keep_ms=60_000)
    short.check(9, name="/short")
    assert 0 < redis_client.pttl(short.key("/short")) <= 60_000
    with pytest.raises(InvalidRequest, match="keep_ms"):
        RedisFences(redis_client, keep_ms=0)


def test_client_with_decode_responses_works(redis_socket: str, redis_client: redis.Redis):
    with redis.Redis(unix_socket_path=redis_socket, decode_responses=True) as client:
        fences = RedisFences(client)
        fences.set("report", "new", 9, name=NAME)
        with pytest.raises(StaleToken) as caught:
            fences.set("report", "late", 8, name=NAME)
        assert caught.value.newest == fences.newest(NAME) == 9


@pytest_asyncio.fixture
async def async_client(redis_socket: str, redis_client: redis.Redis) -> AsyncIterator[redis.asyncio.Redis]:
    client = redis.asyncio.Redis(unix_socket_path=redis_socket)
    yield client
    await client.aclose()


async def test_asynchronous_client_is_guarded_by_the_same_script(async_client: redis.asyncio.Redis, redis_client: redis.Redis):
    fences = AsyncRedisFences(async_client)
    await fences.set("report", "new", 9, name=NAME)
    assert await fences.fenced(APPEND, 9, name=NAME, keys=["log"], args=["new"]) == 1
    redis_client.script_flush()
    with pytest.raises(StaleToken):
        await fences.set("report", "late", 8, name=NAME)
    with pytest.raises(StaleToken):
        await fences.check(8, name=NAME)
    assert await fences.newest(NAME) == 9
    with pytest.raises(StaleToken):
        RedisFences(redis_client).check(8, name=NAME)
    assert redis_client.get("report") == b"new"


def test_script_hash_equals_the_one_that_redis_computes(redis_client: redis.Redis):
    """EVALSHA finds the script by this hash."""
    text = "return 1"
    assert redis_client.script_load(text) == hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


def test_names_and_arguments_never_become_code(redis_client: redis.Redis, fences: RedisFences):
    """They are arguments; only the script itself is text of Lua."""
    odd = "'] = 1 end redis.call('FLUSHALL') --"
    write: Callable[..., object] = fences.fenced
    write(APPEND, 9, name=odd, keys=[odd], args=[odd])
    assert (redis_client.lrange(odd, 0, -1), fences.newest(odd)) == ([odd.encode()], 9)


# --- what the server must be configured for --------------------------------------------------------------------------------------


def fill(client: redis.Redis) -> None:
    """Write more than the memory holds."""
    with contextlib.suppress(redis.OutOfMemoryError):
        for number in range(1000):
            client.set(f"cache:{number}", "x" * 1000, ex=3600)


@pytest.fixture
def full(redis_client: redis.Redis) -> Iterator[Callable[[str], None]]:
    """Limits the server's memory to what it has, with an eviction policy."""

    def limit(policy: str) -> None:
        redis_client.config_set("maxmemory-policy", policy)
        redis_client.config_set("maxmemory", redis_client.info("memory")["used_memory"] + 100_000)

    yield limit
    redis_client.config_set("maxmemory", 0)
    redis_client.config_set("maxmemory-policy", "noeviction")


@pytest.mark.parametrize(("policy", "keep_ms"), [("allkeys-lru", None), ("allkeys-random", 60_000)])
def test_a_server_that_can_evict_tokens_is_refused(redis_client: redis.Redis, full: Callable[[str], None], policy: str, keep_ms):
    """The token would be gone, the data would stay, and a former holder could write."""
    full(policy)
    fences = RedisFences(redis_client, keep_ms=keep_ms)
    for _ in range(2):
        with pytest.raises(InvalidRequest, match=policy):
            fences.set("report", "new", 9, name=NAME)
    assert redis_client.keys() == []
    full("noeviction")
    fences.set("report", "new", 9, name=NAME)


async def test_tokens_get_no_ttl_if_the_server_evicts_keys_with_a_ttl(
    async_client: redis.asyncio.Redis, redis_client: redis.Redis, full: Callable[[str], None], caplog: pytest.LogCaptureFixture
):
    """A program with `keep_ms` goes on, and its tokens stay."""
    full("volatile-ttl")
    fences, asynchronous = RedisFences(redis_client, keep_ms=60_000), AsyncRedisFences(async_client, keep_ms=60_000)
    for token in (5, 9):
        RedisFences(redis_client, keep_ms=60_000).set("report", f"by {token}", token, name=NAME)  # a new guard for each write
        await asynchronous.check(token, name="/asynchronous")
    assert [redis_client.pttl(fences.key(name)) for name in (NAME, "/asynchronous")] == [-1, -1]
    assert ["noeviction" in message for message in caplog.messages] == [True, True]
    fill(redis_client)
    with pytest.raises(StaleToken):
        RedisFences(redis_client, keep_ms=60_000).set("report", "late", 8, name=NAME)


def test_a_change_of_the_policy_is_noticed(redis_client: redis.Redis, full: Callable[[str], None], monkeypatch: pytest.MonkeyPatch):
    """The guard reads the policy once a minute."""
    now = [1000.0]
    monkeypatch.setattr("coord_core.fencing.redis.time", SimpleNamespace(monotonic=lambda: now[0]))
    fences = RedisFences(redis_client, keep_ms=60_000)
    fences.check(9, name=NAME)
    full("volatile-lru")
    for minutes, lasts in ((0, 60_000), (1, -1)):
        now[0] += 60 * minutes
        fences.check(9, name=NAME)
        assert redis_client.pttl(fences.key(NAME)) <= lasts
    full("allkeys-lru")
    now[0] += 60
    with pytest.raises(InvalidRequest, match="allkeys-lru"):
        fences.check(9, name=NAME)


@pytest.mark.parametrize("policy", ["volatile-lru", "noeviction"])
def test_fencing_tokens_are_not_evicted_when_redis_runs_out_of_memory(
    redis_client: redis.Redis, full: Callable[[str], None], policy: str
):
    fences = RedisFences(redis_client)
    fences.set("report", "new", 9, name=NAME)
    full(policy)
    fill(redis_client)
    with pytest.raises(StaleToken):
        RedisFences(redis_client).set("report", "late", 8, name=NAME)
    assert redis_client.get("report") == b"new"


def test_eviction_policy_is_ignored_without_a_memory_limit(redis_client: redis.Redis, full: Callable[[str], None]):
    full("allkeys-lru")
    redis_client.config_set("maxmemory", 0)
    RedisFences(redis_client).check(9, name=NAME)


@pytest.mark.parametrize("denied", ["-@dangerous", "-eval"])
def test_guard_works_for_a_user_who_may_not_read_the_policy(redis_socket: str, redis_client: redis.Redis, denied: str):
    """An unknown policy is not a reason to refuse."""
    # Load the script into the server, so that the restricted user needs only EVALSHA.
    RedisFences(redis_client).check(5, name=NAME)
    redis_client.acl_setuser("app", enabled=True, nopass=True, keys="*")
    redis_client.execute_command("ACL", "SETUSER", "app", "+@all", denied)
    with redis.Redis(unix_socket_path=redis_socket, username="app", password="any") as client:
        fences = RedisFences(client)
        fences.check(9, name=NAME)
        with pytest.raises(StaleToken):
            fences.check(8, name=NAME)
    redis_client.acl_deluser("app")


def test_guard_works_with_a_mock_client_that_answers_only_the_script():
    """Programs mock it in their tests."""
    client = MagicMock()
    client.evalsha.return_value = [1, b"OK"]
    RedisFences(client).set("report", "new", 9, name=NAME)
    client.evalsha.return_value = [0, b"9"]
    with pytest.raises(StaleToken):
        RedisFences(client).set("report", "late", 8, name=NAME)


@pytest.mark.more
def test_valkey_client_works(redis_socket: str, redis_client: redis.Redis):
    """It has errors of its own, also for a script that the server does not know."""
    import valkey

    with valkey.Valkey(unix_socket_path=redis_socket) as client:
        fences = RedisFences(client)  # type: ignore[arg-type]
        for token in (5, 9):
            redis_client.script_flush()
            fences.set("report", f"by {token}", token, name=NAME)
        with pytest.raises(StaleToken):
            fences.set("report", "late", 8, name=NAME)
    assert redis_client.get("report") == b"by 9"


def test_a_pipeline_is_refused(redis_client: redis.Redis):
    """A pipeline returns results later, so the guard could not check the reply."""
    with redis_client.pipeline() as pipeline, pytest.raises(InvalidRequest, match="pipeline"):
        RedisFences(pipeline).set("report", "new", 9, name=NAME)


@pytest.mark.more
def test_redis_cluster_keeps_the_token_in_the_slot_of_the_data():
    """A hash tag in the name puts the token there; without one, the client refuses to send the script."""
    with contextlib.ExitStack() as stack:
        port, bus = (stack.enter_context(reserve("127.0.0.1")).getsockname()[1] for _ in range(2))
        options = ["--port", port, "--bind", "127.0.0.1", "--cluster-enabled", "yes", "--cluster-port", bus]
        socket = stack.enter_context(redis_server(*map(str, options)))
        with redis.Redis(unix_socket_path=socket) as node:
            node.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16383)
            until(lambda: node.cluster("INFO")["cluster_state"] == "ok", what="serving its slots")
        with redis.RedisCluster(host="127.0.0.1", port=port) as client:
            fences = RedisFences(client)  # type: ignore[arg-type]
            fences.set("report", "new", 9, name="{report}")
            with pytest.raises(StaleToken):
                fences.set("report", "late", 8, name="{report}")
            with pytest.raises(redis.RedisClusterException, match="slot"):
                fences.set("report", "late", 8, name=NAME)
            assert client.get("report") == b"new"
