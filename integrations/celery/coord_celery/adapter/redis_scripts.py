"""The scripts with which a channel takes, acknowledges and requeues messages (`coord_safe_redis`).

Rule: each script changes the queue, kombu's tables and the worker's lease in one step.  So a message is in the lease from the
moment that it leaves its queue, until it is acknowledged or requeued.  That includes messages that Celery discards.

A full Redis (`redis_full.py`) refuses to hand out a message, because its task could neither store a result nor publish the next
task.  But it runs the other scripts, which need no additional memory.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kombu.transport import virtual

from coord_celery.adapter.redis_full import tolerate_full
from coord_celery.adapter.redis_leases import PRELUDE, Lease, keys_of_prelude, next_place
from coord_celery.adapter.redis_unacked import key_prefix, keys_of_queues, keys_of_tables, mark_redelivered, unprefixed_client

#: Replaces `PRELUDE` in a worker without `coord_redeliver_after`.
_PRELUDE_WITHOUT_LEASE = """
local unacked, index = KEYS[1], KEYS[2]
local first_key, first_argument = 3, 1
local function nothing() end
local add, remove, delete_if_empty = nothing, nothing, nothing
"""

#: Keys: the queues.  Returns the index of the queue, the message, and whether it is recorded: kombu records those that Lua cannot
#: read.  The message is removed from the queue last, so that an error loses nothing.
_TAKE = """
local score, place = unpack(ARGV, first_argument)
for number = first_key, #KEYS do
  local text = redis.call('LINDEX', KEYS[number], -1)
  if text then
    local is_json, message = pcall(cjson.decode, text)
    local properties = is_json and type(message) == 'table' and message.properties
    local info = type(properties) == 'table' and properties.delivery_info
    local is_recorded = 0
    if type(info) == 'table' and type(properties.delivery_tag) == 'string' then
      local route = cjson.encode(info.exchange) .. ',' .. cjson.encode(info.routing_key)
      redis.call('HSET', unacked, properties.delivery_tag, '[' .. text .. ',' .. route .. ']')
      redis.call('ZADD', index, score, properties.delivery_tag)
      add(properties.delivery_tag, place)
      is_recorded = 1
    else
      redis.call('LMOVE', KEYS[number], KEYS[number], 'RIGHT', 'RIGHT')  -- changes nothing, but fails if Redis is full
    end
    redis.call('RPOP', KEYS[number])
    return {number - first_key, text, is_recorded}
  end
end
return false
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
redis.call('ZREM', index, '')  -- changes nothing, but a full Redis lets a script continue that has started to write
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


@dataclass(frozen=True, slots=True)
class Taken:
    """A message that the script has recorded as unacknowledged, and added to the lease if there is one."""

    tag: str
    #: When the worker has sent the script, by `time.time`.
    asked_at: float


def taken_at(message: Any) -> float | None:
    """Return the earliest time at which a script can have recorded this message of kombu; None if no script has."""
    return getattr(message, "coord_taken_at", None)


class MessageScripts:
    """Replaces the transactions of one channel.  They also work after the channel is closed."""

    def __init__(self, channel: Any, lease: Lease | None) -> None:
        self._channel = channel
        self._lease = lease
        self._client = unprefixed_client(channel)
        #: The message that the channel is delivering, if the script has recorded it.
        self.taken: Taken | None = None

    def install(self) -> None:
        qos = self._channel.qos
        qos.append = self._append
        qos._remove_from_indices = self._acknowledgement
        qos.restore_by_tag = self._requeue
        qos.restore_visible = tolerate_full()(qos.restore_visible)

    def take_command(self, queue_keys: Sequence[str], now: float) -> list[Any]:
        return self._command(_TAKE, queue_keys, now, next_place())

    def _append(self, message: Any, delivery_tag: str) -> None:
        """Count a message as delivered.  Writing it again would change its score, and so take it out of the lease."""
        qos = self._channel.qos
        taken, self.taken = self.taken, None
        if taken is not None and taken.tag == delivery_tag:
            message.coord_taken_at = taken.asked_at
        else:  # for example, a broadcast
            with tolerate_full():
                type(qos).append(qos, message, delivery_tag)
        virtual.QoS.append(qos, message, delivery_tag)  # type: ignore[no-untyped-call]

    def _acknowledgement(self, delivery_tag: str) -> Any:
        """Return a pipeline, which the caller executes."""
        return self._client.pipeline(transaction=False).execute_command(*self._command(_ACKNOWLEDGE, [], delivery_tag))

    def _requeue(self, tag: str | bytes, client: Any = None, leftmost: bool = False) -> None:
        channel = self._channel
        stored = self._client.hget(key_prefix(channel) + channel.unacked_key, tag)
        if stored is None:
            self._client.execute_command(*self._command(_FORGET, [], tag))
            return
        payload, exchange, routing_key = json.loads(stored)
        mark_redelivered(payload)
        keys = keys_of_queues(channel, channel._lookup(exchange, routing_key), payload)
        push = "LPUSH" if leftmost else "RPUSH"
        self._client.execute_command(*self._command(_REQUEUE, keys, tag, push, json.dumps(payload)))

    def _command(self, source: str, own_keys: Sequence[str], *arguments: str | bytes | float) -> list[Any]:
        if self._lease is None:
            keys = [*keys_of_tables(self._channel), *own_keys]
            return ["EVAL", _PRELUDE_WITHOUT_LEASE + source, len(keys), *keys, *arguments]
        keys = [*keys_of_prelude(self._channel, self._lease), *own_keys]
        return ["EVAL", PRELUDE + source, len(keys), *keys, str(self._lease), self._lease.period_s, *arguments]
