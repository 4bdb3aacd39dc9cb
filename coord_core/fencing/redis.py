"""Guards for Redis: one script compares the token and writes, and Redis runs a script in one step.

The greatest fencing token of a name is stored under a key beside the data (`coord:fence:` and the name). A script compares it
before it does anything else. Numbers are compared as Lua's doubles, which are exact below 2**53, and stored as text.

If Redis loses data, the fence can lose it too: with a failover to a replica that lags, or a restart without appendonly, the
latest tokens may be lost together with the latest writes. An eviction removes a token alone, and then a former holder can write.
So the guards read the server's eviction policy at the first use and then once a minute, if the user may do that:

- `noeviction`, or no memory limit: tokens stay.
- `volatile-...`: keys that expire can be evicted earlier. So tokens are stored without `keep_ms`.
- `allkeys-...`: every key can be evicted, so the guards refuse to write.

In a Redis Cluster all keys of a script must be in one slot: give the fence a name with a hash tag, such as name="{report}".

redis-py sends a command again if no response arrives. A SET is idempotent, but the caller's script may not be. So each call of such
a script records a unique id (`_HAS_RUN`), and the script does not run twice with the same id.

The client may be redis-py's or valkey-py's. Neither is imported here.
"""

from __future__ import annotations  # public signatures have types that only type checkers import

import hashlib
import logging
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from coord_core.errors import InvalidRequest, OutcomeUnknown
from coord_core.fencing.tokens import Fencing, Holding, fencing_of, stale

if TYPE_CHECKING:
    from redis import Redis
    from redis.asyncio import Redis as AsyncRedis

logger = logging.getLogger("coord.fencing")

PREFIX = "coord:fence:"
#: How often the guards read the eviction policy.
_POLICY_REFRESH_S = 60.0

type Value = str | bytes | int | float

# KEYS[1]: the fence key.  ARGV[1]: the fencing token.  ARGV[2]: its TTL in milliseconds, or "".  The caller's keys and arguments
# follow.
_GUARD_SCRIPT_TEMPLATE = """
<HAS_RUN>
local newest = redis.call('GET', KEYS[1])
if newest and tonumber(newest) > tonumber(ARGV[1]) then
    return {0, newest}
end
<RUNS>
if ARGV[2] == '' then
    redis.call('SET', KEYS[1], ARGV[1])
else
    redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end
local own_keys, own_argv = {}, {}
for i = <FIRST>, #KEYS do own_keys[i - <FIRST> + 1] = KEYS[i] end
for i = 3, #ARGV do own_argv[i - 2] = ARGV[i] end
local function write(KEYS, ARGV)
<BODY>
end
return {1, write(own_keys, own_argv)}
"""
# KEYS[2]: a marker key for this call, which exists if the script has already run.  The marker's TTL is longer than any client keeps
# retrying.
_HAS_RUN = "if redis.call('EXISTS', KEYS[2]) == 1 then return {2} end"
_MARK_AS_RUN = "redis.call('SET', KEYS[2], '', 'PX', 60000)"
# Script that returns the server's eviction policy, or "" if there is no memory limit or the user may not run INFO.  KEYS[1] routes
# it to the right server.
_EVICTION_POLICY_SCRIPT = """
local info = redis.pcall('INFO', 'memory')
if type(info) ~= 'string' or string.match(info, 'maxmemory:(%d+)') == '0' then
    return ''
end
return string.match(info, 'maxmemory_policy:([%w-]+)') or ''
"""
_EMPTY_SCRIPT = ""
_SET_SCRIPT = "return redis.call('SET', KEYS[1], ARGV[1])"


@dataclass(frozen=True, slots=True)
class _GuardedScript:
    """The caller's Lua script, wrapped in the fencing token check."""

    text: str
    sha1: str

    @classmethod
    def around(cls, body: str, *, once: bool = False) -> _GuardedScript:
        text = _GUARD_SCRIPT_TEMPLATE.replace("<HAS_RUN>", _HAS_RUN if once else "").replace("<RUNS>", _MARK_AS_RUN if once else "")
        text = text.replace("<FIRST>", "3" if once else "2").replace("<BODY>", body)
        return cls(text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())


@dataclass(slots=True)
class _EvictionPolicy:
    """The eviction policy that a client's server had when a guard last read it."""

    name: str = ""
    #: The time at which the policy must be read again.
    until: float = 0.0
    #: The policy for which a warning was last logged.
    warned: str = ""


#: The cached eviction policy of each client.  It is global because programs may create a guard for each write.
_POLICIES: WeakKeyDictionary[Any, _EvictionPolicy] = WeakKeyDictionary()


def _policy_of(client: Any) -> _EvictionPolicy:
    try:
        return _POLICIES.setdefault(client, _EvictionPolicy())
    except TypeError:  # the client is not hashable, or cannot be weakly referenced
        return _EvictionPolicy()


class _RedisFencesBase:
    """Base class of the blocking and the async guard: everything except the I/O."""

    def __init__(self, client: Any, prefix: str, keep_ms: int | None) -> None:
        if keep_ms is not None and keep_ms < 1:
            raise InvalidRequest(f"keep_ms must be 1 or more, not {keep_ms}", field="keep_ms")
        self._prefix = prefix
        self._keep_ms = "" if keep_ms is None else str(keep_ms)
        self._check = _GuardedScript.around(_EMPTY_SCRIPT)
        self._set = _GuardedScript.around(_SET_SCRIPT)
        self._policy = _policy_of(client)
        self._is_cluster = hasattr(client, "get_node_from_key")

    def key(self, name: str) -> str:
        """Return the key under which the greatest fencing token of a name is stored."""
        return self._prefix + name

    def _call_key(self, fencing: Fencing) -> str:
        """Return a new key in the slot of the fence's key.  It has the same prefix, because a user's rights may depend on that."""
        key, number = self.key(fencing.name), secrets.token_hex(8)
        return f"{self._prefix}call:{number}:{{{key}}}" if self._is_cluster and "{" not in key else f"{key}:call:{number}"

    def _script_arguments(self, fencing: Fencing, keys: Sequence[str | bytes], args: Sequence[Value]) -> list[Any]:
        return [1 + len(keys), self.key(fencing.name), *keys, fencing.token, self._token_ttl_argument(), *args]

    def _token_ttl_argument(self) -> str:
        """Return for how many milliseconds to store the token; "": forever."""
        policy = self._policy
        if not self._keep_ms or not policy.name.startswith("volatile-"):
            return self._keep_ms
        if policy.warned != policy.name:
            policy.warned = policy.name
            logger.warning(
                "fencing tokens are stored without an expiry, because this server can evict keys that expire: its "
                "maxmemory-policy is %s; to use keep_ms, set it to noeviction",
                policy.name,
            )
        return ""

    def _is_eviction_policy_stale(self) -> bool:
        return time.monotonic() >= self._policy.until

    def _update_policy(self, reply: Any) -> None:
        """Use the server's eviction policy for the next minute.  Raises `InvalidRequest` if it can evict every token."""
        name = reply.decode() if isinstance(reply, bytes) else reply if isinstance(reply, str) else ""
        if name.startswith("allkeys-"):
            raise InvalidRequest(
                f"this server can evict fencing tokens, and then former holders can write: its maxmemory-policy is {name}; "
                "set it to noeviction",
                field="client",
            )
        self._policy.name, self._policy.until = name, time.monotonic() + _POLICY_REFRESH_S


class RedisFences(_RedisFencesBase):
    """Writes to Redis that are refused if the token is stale.

        fences = RedisFences(redis.Redis())
        with client.lock("/reports") as grant:
            fences.set("report", "sent", grant)

    Args:
        client: A `redis.Redis`.
        prefix: Start of the keys under which tokens are stored.
        keep_ms: Milliseconds for which a token is stored after the last write; None:
            forever. A writer that is later than this is not refused. Not used if the server
            evicts keys that expire (`maxmemory-policy volatile-...`).
    """

    def __init__(self, client: Redis, *, prefix: str = PREFIX, keep_ms: int | None = None) -> None:
        super().__init__(client, prefix, keep_ms)
        self._client = client

    def set(self, key: str | bytes, value: Value, holding: Holding, *, name: str | None = None) -> None:
        """SET a key, or raise `StaleToken` and write nothing."""
        self._run_script(self._set, [key], [value], fencing_of(holding, name))

    def fenced(
        self,
        script: str,
        holding: Holding,
        *,
        name: str | None = None,
        keys: Sequence[str | bytes] = (),
        args: Sequence[Value] = (),
    ) -> Any:
        """Run your own Lua script and return its result, or raise `StaleToken` and run nothing.

        Redis does not undo the writes of a script that fails in the middle, and the token stays
        stored then.

        Args:
            script: The script; it sees `keys` as KEYS and `args` as ARGV.
            holding: A grant, a leadership, or a number with its `name`.
            name: Compare the token under this name instead of the path of the lock.
            keys: The keys that it uses.
            args: Its arguments.

        Raises:
            StaleToken: A later holder has written.
            OutcomeUnknown: The script has run once, but its result was lost with the connection.
        """
        fencing = fencing_of(holding, name)
        return self._run_script(_GuardedScript.around(script, once=True), [self._call_key(fencing), *keys], args, fencing)

    def check(self, holding: Holding, *, name: str | None = None) -> None:
        """Store the token, or raise `StaleToken`.

        Does not protect writes that are sent separately.
        """
        self._run_script(self._check, [], [], fencing_of(holding, name))

    def newest(self, name: str) -> int | None:
        """Return the greatest token that was seen under a name; None if there was none."""
        found: Any = self._client.get(self.key(name))
        return None if found is None else int(found)

    def _run_script(self, script: _GuardedScript, keys: Sequence[str | bytes], args: Sequence[Value], fencing: Fencing) -> Any:
        if self._is_eviction_policy_stale():
            try:
                policy: Any = self._client.eval(_EVICTION_POLICY_SCRIPT, 1, self.key(fencing.name))
            except Exception as error:
                if not _has_class_name(error, "ResponseError"):
                    raise
                # The server refused EVAL (this Redis user may be limited to EVALSHA, for example), so keep the last known policy.
                policy = self._policy.name
            self._update_policy(policy)
        arguments = self._script_arguments(fencing, keys, args)
        try:
            reply: Any = self._client.evalsha(script.sha1, *arguments)
        except Exception as error:
            if not _has_class_name(error, "NoScriptError"):
                raise
            # The script is not in the server's script cache.  EVAL runs it and caches it.
            reply = self._client.eval(script.text, *arguments)
        return _parse_reply(reply, fencing)


class AsyncRedisFences(_RedisFencesBase):
    """`RedisFences` for a `redis.asyncio.Redis`."""

    def __init__(self, client: AsyncRedis, *, prefix: str = PREFIX, keep_ms: int | None = None) -> None:
        super().__init__(client, prefix, keep_ms)
        self._client = client

    async def set(self, key: str | bytes, value: Value, holding: Holding, *, name: str | None = None) -> None:
        """SET a key, or raise `StaleToken` and write nothing."""
        await self._run_script(self._set, [key], [value], fencing_of(holding, name))

    async def fenced(
        self,
        script: str,
        holding: Holding,
        *,
        name: str | None = None,
        keys: Sequence[str | bytes] = (),
        args: Sequence[Value] = (),
    ) -> Any:
        """Run your own Lua script and return its result; see `RedisFences.fenced`."""
        fencing = fencing_of(holding, name)
        return await self._run_script(_GuardedScript.around(script, once=True), [self._call_key(fencing), *keys], args, fencing)

    async def check(self, holding: Holding, *, name: str | None = None) -> None:
        """Store the token, or raise `StaleToken`.

        Does not protect writes that are sent separately.
        """
        await self._run_script(self._check, [], [], fencing_of(holding, name))

    async def newest(self, name: str) -> int | None:
        """Return the greatest token that was seen under a name; None if there was none."""
        found: Any = await self._client.get(self.key(name))
        return None if found is None else int(found)

    async def _run_script(
        self, script: _GuardedScript, keys: Sequence[str | bytes], args: Sequence[Value], fencing: Fencing
    ) -> Any:
        client: Any = self._client
        if self._is_eviction_policy_stale():
            try:
                policy = await client.eval(_EVICTION_POLICY_SCRIPT, 1, self.key(fencing.name))
            except Exception as error:
                if not _has_class_name(error, "ResponseError"):
                    raise
                policy = self._policy.name
            self._update_policy(policy)
        arguments = self._script_arguments(fencing, keys, args)
        try:
            reply = await client.evalsha(script.sha1, *arguments)
        except Exception as error:
            if not _has_class_name(error, "NoScriptError"):
                raise
            reply = await client.eval(script.text, *arguments)
        return _parse_reply(reply, fencing)


def _has_class_name(error: Exception, name: str) -> bool:
    """Return whether the error has a class of this name.  redis-py and valkey-py have separate classes with the same names."""
    return any(each.__name__ == name for each in type(error).__mro__)


def _parse_reply(reply: Any, fencing: Fencing) -> Any:
    """Parse the script's reply.  Raises `StaleToken`, or the error that the caller's script returned."""
    if not isinstance(reply, list | tuple):
        raise InvalidRequest(
            "this client does not answer each command, so nobody can compare the token: pass no pipeline, and pass a "
            "redis.asyncio.Redis to AsyncRedisFences only",
            field="client",
        )
    passed, *rest = reply
    if passed == 2:
        raise OutcomeUnknown("the script has run once, but the connection broke before its result came")
    if not passed:
        raise stale(fencing, int(rest[0]))
    # A nil result is missing from the reply, because nil ends a Lua array.
    result = rest[0] if rest else None
    if isinstance(result, Exception):
        raise result
    return result
