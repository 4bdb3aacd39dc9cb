"""The commands with which a channel takes, records, acknowledges and requeues messages.

Rule: each script changes the queue, kombu's tables and the worker's lease in one step.  So a message that a script has taken is
in the lease, if that covers it, from the moment that it leaves its queue until it is acknowledged or requeued.  That includes
messages that Celery discards.

A full Redis (`full.py`) refuses to hand out a message, because its task could neither store a result nor publish the next
task.  But it runs the other commands, which need no additional memory.  Kombu's own are in a MULTI, which it would refuse.
"""

import hashlib
import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

from kombu.transport import virtual

from coord_celery.brokers.redis.adapter.full import IGNORE_FULL, tolerate_full
from coord_celery.brokers.redis.adapter.leases import PRELUDE, Coverage, Lease, keys_of_prelude, next_place
from coord_celery.brokers.redis.adapter.unacked import (
    is_temporary,
    key_beside,
    keys_of_lists,
    keys_of_queues,
    keys_of_tables,
    mark_redelivered,
    unprefixed_client,
)

#: Replaces `PRELUDE` for a message that is in no lease.
_PRELUDE_WITHOUT_LEASE = """
local unacked, index = KEYS[1], KEYS[2]
local first_key, first_argument = 3, 1
local function nothing() end
local add, remove, delete_if_empty = nothing, nothing, nothing
"""

#: What the script has done with a message, besides taking it.  The worker itself records one that Lua cannot read.
UNRECORDED, RECORDED, LEASED = range(3)

#: Keys: the exits of the queues (`exit_key`), then their lists.  Returns the index of the key, the message, and what was done with
#: it.  The message is removed from its list last, so that an error loses nothing.
#:
#: Redis serves nobody else while Lua parses JSON.  So `decode` skips the body, which kombu writes first, and in base64.
_TAKE = rf"""
if redis.call('EXISTS', unpack(KEYS, first_key)) == 0 then return false end
local score, place, exits, tasks, stamp = unpack(ARGV, first_argument)

local function decode(text)
  local _, start = string.find(text, '^{{"body": ?"')
  local stop = start and string.find(text, '"', start + 1, true)
  if stop and string.sub(text, stop - 1, stop - 1) ~= '\\' then text = '{{"body":"' .. string.sub(text, stop) end
  local is_json, message = pcall(cjson.decode, text)
  return is_json and message
end

local function field(object, name)
  return type(object) == 'table' and object[name]
end

local function is_covered(headers)
  if tasks == '' then return false end
  if tasks == '*' or field(field(headers, 'stamps'), stamp) then return true end
  local task = field(headers, 'task')
  return type(task) == 'string' and string.find(tasks, '\n' .. task .. '\n', 1, true)
end

for number = first_key, #KEYS do
  local text = redis.call('LINDEX', KEYS[number], -1)
  if text then
    if number - first_key < tonumber(exits) then {IGNORE_FULL} end
    local message = decode(text)
    local properties = field(message, 'properties')
    local info, tag = field(properties, 'delivery_info'), field(properties, 'delivery_tag')
    local done = {UNRECORDED}
    if type(info) == 'table' and type(tag) == 'string' then
      local route = cjson.encode(info.exchange) .. ',' .. cjson.encode(info.routing_key)
      redis.call('HSET', unacked, tag, '[' .. text .. ',' .. route .. ']')
      redis.call('ZADD', index, score, tag)
      done = {RECORDED}
      if is_covered(message.headers) then
        add(tag, place)
        done = {LEASED}
      end
    end
    redis.call('LTRIM', KEYS[number], 0, -2)
    return {{number - first_key, text, done}}
  end
end
"""

#: Has the keys of `_TAKE`, and those of its commands that neither kombu nor the lease needs.  It changes nothing.
_TRY_TAKE = """
cjson.decode('1')
for number = first_key, #KEYS do
  redis.call('EXISTS', KEYS[number])
  redis.call('LINDEX', KEYS[number], '-1000000000')
  redis.call('LTRIM', KEYS[number], 0, -1)
end
"""

_ACKNOWLEDGE = """
local tag = ARGV[first_argument]
redis.call('ZREM', index, tag)
redis.call('HDEL', unacked, tag)
remove(tag)
delete_if_empty()
"""

#: Keys: the queues.  The message is in them before it leaves kombu's tables, so that an error loses nothing.
_REQUEUE = f"""
local tag, push, text = unpack(ARGV, first_argument)
{IGNORE_FULL}
if redis.call('HGET', unacked, tag) then
  for number = first_key, #KEYS do redis.call(push, KEYS[number], text) end
end
{_ACKNOWLEDGE}
"""

#: Removes what is left of a message that another worker has requeued or acknowledged, unless it was delivered again meanwhile.
_FORGET = f"""
if redis.call('HGET', unacked, ARGV[first_argument]) then return end
{_ACKNOWLEDGE}
"""

#: Keys: a list.  Adds a message at its front.  LTRIM changes nothing, and has the effect of `IGNORE_FULL`.
_PUT_BACK = """
redis.call('LTRIM', KEYS[1], 0, -1)
redis.call('RPUSH', KEYS[1], ARGV[1])
"""


@dataclass(frozen=True, slots=True)
class Taken:
    """A message that is recorded as unacknowledged."""

    tag: str
    #: When the worker has sent the script that has added it to the lease, by `time.time`; None if no script has.
    leased_at: float | None


def leased_at(message: Any) -> float | None:
    """Return the earliest time at which a script can have added this message of kombu to the lease; None if no script has."""
    return getattr(message, "coord_leased_at", None)


def exit_key(channel: Any, queue: str) -> str:
    """Return the key of the queue's *exit*: the list into which a waiting worker moves the next message (`fetching.py`)."""
    return key_beside(channel, queue, "exit")


def keys_to_take(channel: Any, queues: Sequence[str]) -> list[str]:
    return [exit_key(channel, queue) for queue in queues] + keys_of_lists(channel, queues)


def try_taking(channel: Any, queues: Sequence[str]) -> None:
    """Raise `ResponseError` if Redis refuses a command or a key with which a script takes from these queues."""
    keys = [*keys_of_tables(channel), *keys_to_take(channel, queues)]
    unprefixed_client(channel).eval(_PRELUDE_WITHOUT_LEASE + _TRY_TAKE, len(keys), *keys)


class MessageScripts:
    """Replaces the transactions of one channel.  They also work after the channel is closed."""

    def __init__(self, channel: Any, lease: Lease | None, coverage: Coverage | None) -> None:
        """`coverage`: None if the lease covers all messages."""
        self._channel = channel
        self._lease = lease
        self._client = unprefixed_client(channel)
        self._unacked, self._index = keys_of_tables(channel)
        #: The arguments `tasks` and `stamp` of `_TAKE`.
        self._covered = ("" if lease is None else "*"), ""
        if lease is not None and coverage is not None:
            self._covered = "\n".join(["", *coverage.tasks, ""]), coverage.stamp
        #: Whether Redis has run the script that takes messages, and so knows it by its hash.
        self.is_take_cached = False
        self._take_hash = ""
        #: The message that the channel is delivering, if it is recorded.
        self.taken: Taken | None = None

    def install(self) -> None:
        qos = self._channel.qos
        qos.append = self._append
        qos._remove_from_indices = self._acknowledgement
        qos.restore_by_tag = self._requeue
        qos.restore_visible = tolerate_full()(qos.restore_visible)

    def take_command(self, keys: Sequence[str], exits: int, now: float) -> list[Any]:
        """`keys`: from `keys_to_take`, for `exits` queues."""
        source, all_keys, arguments = self._script(_TAKE, self._lease, keys, now, next_place(), exits, *self._covered)
        if self.is_take_cached:
            return ["EVALSHA", self._take_hash, len(all_keys), *all_keys, *arguments]
        self._take_hash = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
        return ["EVAL", source, len(all_keys), *all_keys, *arguments]

    def record(self, text: bytes, properties: dict[str, Any]) -> None:
        """Record a message as unacknowledged, as kombu does.  A full Redis refuses that."""
        tag, info = properties["delivery_tag"], properties["delivery_info"]
        route = json.dumps([info["exchange"], info["routing_key"]]).encode()
        stored = b"".join([b"[", text, b",", route[1:]])
        self._client.pipeline().zadd(self._index, {tag: time.time()}).hset(self._unacked, tag, stored).execute()

    def put_back(self, key: str, text: bytes) -> None:
        """Return a message that is not recorded to the front of its list, also if Redis is full."""
        self._client.register_script(_PUT_BACK)([key], [text])

    def _append(self, message: Any, delivery_tag: str) -> None:
        """Count a message as delivered.  Writing it again would change its score, and so take it out of the lease."""
        qos = self._channel.qos
        taken, self.taken = self.taken, None
        if taken is not None and taken.tag == delivery_tag:
            message.coord_leased_at = taken.leased_at
        else:  # for example, a broadcast
            with tolerate_full():
                type(qos).append(qos, message, delivery_tag)
        virtual.QoS.append(qos, message, delivery_tag)  # type: ignore[no-untyped-call]

    def _acknowledgement(self, delivery_tag: str, pipe: Any = None) -> Any:
        """Return something like a pipeline, which the caller executes.  `pipe`: that of kombu's own requeue."""
        if pipe is not None:
            qos = self._channel.qos
            return type(qos)._remove_from_indices(qos, delivery_tag, pipe)
        return SimpleNamespace(execute=partial(self.acknowledge, delivery_tag, self._lease_of(delivery_tag)))

    def acknowledge(self, tag: str, lease: Lease | None) -> None:
        if lease is not None and self._try_script(_ACKNOWLEDGE, lease, [], tag):
            return
        # If only the first command arrives, kombu removes the rest after the visibility timeout.
        self._client.pipeline(transaction=False).hdel(self._unacked, tag).zrem(self._index, tag).execute()

    def _requeue(self, tag: str | bytes, client: Any = None, leftmost: bool = False) -> None:
        if not self._requeue_with_script(tag, "LPUSH" if leftmost else "RPUSH"):
            qos = self._channel.qos
            type(qos).restore_by_tag(qos, tag, client, leftmost)

    def _requeue_with_script(self, tag: str | bytes, push: str) -> bool:
        stored, lease = self._client.hget(self._unacked, tag), self._lease_of(tag)
        if stored is None:
            return self._try_script(_FORGET, lease, [], tag)
        payload, exchange, routing_key = json.loads(stored)
        mark_redelivered(payload)
        keys = keys_of_queues(self._channel, self._channel._lookup(exchange, routing_key), payload)
        return self._try_script(_REQUEUE, lease, keys, tag, push, json.dumps(payload))

    def _lease_of(self, tag: str | bytes) -> Lease | None:
        """Return the lease if a script has added the message to it.  The renewer removes the messages that it has added."""
        message = self._channel.qos._delivered.get(tag)
        return None if leased_at(message) is None else self._lease

    def _try_script(self, source: str, lease: Lease | None, own_keys: Sequence[str], *own_arguments: str | bytes) -> bool:
        """Run a script for one message.  Return False if Redis does not allow it."""
        source, keys, arguments = self._script(source, lease, own_keys, *own_arguments)
        try:
            self._client.register_script(source)(keys, arguments)
        except self._channel.ResponseError as error:
            if is_temporary(error):
                raise
            return False
        return True

    def _script(
        self, source: str, lease: Lease | None, own_keys: Sequence[str], *arguments: str | bytes | float
    ) -> tuple[str, list[str], list[Any]]:
        """Return the whole source, all keys and all arguments."""
        if lease is None:
            return _PRELUDE_WITHOUT_LEASE + source, [self._unacked, self._index, *own_keys], [*arguments]
        return PRELUDE + source, [*keys_of_prelude(self._channel, lease), *own_keys], [str(lease), lease.period_s, *arguments]
