"""Stores in Redis which worker has which of kombu's unacknowledged messages.

Kombu keeps these messages by their delivery tags, in the hash `unacked`.  The sorted set `unacked_index` has the time of each
delivery as its score, and the visibility timeout counts from that time.  This module adds a *lease* for each worker:

    unacked.coord.leases            sorted set: the leases that have messages, by their deadlines on Redis's clock
    unacked.coord.LEASE.order       sorted set: the tags of a lease, in the order of their arrival
    unacked.coord.LEASE.scores      hash: the score in `unacked_index` that each of these deliveries has
    unacked.coord.LEASE.restorer    the worker that is restoring the messages of this expired lease

Rule: a message belongs to a lease only while both have the same score.  Kombu deletes the score when it acknowledges or restores a
message, and writes a new one for each delivery, also in a worker without the plugin.  So an outdated tag in a lease does no harm.

Apps that share these tables may name the lists of their queues differently.  So the id of a lease starts with that of its app, and
only the app's own workers restore it.

The keys of a lease are deleted with its last tag.  They have no expiry, because Redis may evict keys that have one.
"""

import hashlib
import itertools
import json
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Self

from coord_celery.brokers.redis.adapter.full import IGNORE_FULL
from coord_celery.brokers.redis.adapter.unacked import (
    key_prefix,
    keys_of_lists,
    keys_of_queues,
    keys_of_tables,
    mark_redelivered,
    separate_client,
    unprefixed_client,
)

#: A script handles at most this many messages.  A batch also ends with the message that brings it to this many bytes.
BATCH_MESSAGES_MAX = 1_000
BATCH_BYTES_MAX = 4 << 20
#: A renewal returns at most this many expired leases.  Later renewals return the others.
_EXPIRED_MAX = 100
#: If a restorer reads no batch for this many seconds, another worker can take over.
_RESTORER_TTL_S = 10

#: Returns the number that orders the next message in its lease.
next_place = itertools.count().__next__

#: The start of each script.  A script's own keys start at `first_key`, and its own arguments at `first_argument`.
PRELUDE = """
local unacked, index, leases, order, scores, restorer = unpack(KEYS, 1, 6)
local lease, period = ARGV[1], tonumber(ARGV[2])
local first_key, first_argument = 7, 3

local function clock()
  local time = redis.call('TIME')
  return time[1] + time[2] / 1e6
end

local function belongs(tag, its_scores)
  local score = redis.call('ZSCORE', index, tag)
  return score and tonumber(score) == tonumber(redis.call('HGET', its_scores, tag))
end

local function remove(tag)
  redis.call('ZREM', order, tag)
  redis.call('HDEL', scores, tag)
end

local function renew()
  local now = clock()
  redis.call('ZADD', leases, now + period, lease)
  return now
end

local function add(tag, place)
  local score = redis.call('ZSCORE', index, tag)
  if score then
    redis.call('ZADD', order, place, tag)
    redis.call('HSET', scores, tag, score)
    renew()
  end
end

local function had_expired(at)
  local deadline = redis.call('ZSCORE', leases, lease)
  return deadline and tonumber(deadline) <= tonumber(at)
end

local function delete_if_empty()
  if redis.call('EXISTS', order) == 0 then
    redis.call('ZREM', leases, lease)
    redis.call('DEL', scores, restorer)
  end
end
"""

_ADD = "add(ARGV[3], ARGV[4])"

_REMOVE = "remove(ARGV[3]) delete_if_empty()"

# It also writes if the lease is empty.  So an idle worker notices a full or read-only Redis, in which the others cannot renew.
# The id of a lease that release 0.9 has stored names no app.  That release requires tables of its own for each app.
_RENEW = """
local now = renew()
delete_if_empty()
local own_app, expired = string.match(lease, '^(%x*)%-'), {}
for _, name in ipairs(redis.call('ZRANGEBYSCORE', leases, '-inf', now)) do
  local app = string.match(name, '^(%x*)%-') or own_app
  if app == own_app and #expired < tonumber(ARGV[3]) then table.insert(expired, name) end
end
return {tostring(now), expired}
"""

#: Has the keys of all scripts, and those of their commands that kombu does not need.  It leaves nothing behind.
_TRY = f"""
{IGNORE_FULL}
delete_if_empty()
redis.call('ZSCORE', index, '')
redis.call('HGET', scores, '')
redis.call('HEXISTS', unacked, '')
redis.call('ZRANGE', order, 0, 0)
redis.call('ZRANGEBYSCORE', leases, 0, 0)
redis.call('GET', restorer)
redis.call('SET', restorer, '', 'XX')
renew()
delete_if_empty()
"""

_REFRESH = """
local now = clock()
for _, tag in ipairs(cjson.decode(ARGV[3])) do
  if belongs(tag, scores) then
    local score = math.max(now, redis.call('ZSCORE', index, tag))
    redis.call('ZADD', index, score, tag)
    redis.call('HSET', scores, tag, score)
  end
end
"""

_PRUNE = """
local kept = {}
for _, tag in ipairs(cjson.decode(ARGV[3])) do
  if belongs(tag, scores) then table.insert(kept, tag) else remove(tag) end
end
delete_if_empty()
return kept
"""

_MOVE = """
local old_order, old_scores = KEYS[7], KEYS[8]
for _, tag in ipairs(cjson.decode(ARGV[3])) do
  local place = redis.call('ZSCORE', old_order, tag)
  if place and belongs(tag, old_scores) then
    redis.call('ZADD', order, place, tag)
    redis.call('HSET', scores, tag, redis.call('HGET', old_scores, tag))
  end
  redis.call('ZREM', old_order, tag)
  redis.call('HDEL', old_scores, tag)
end
renew()
delete_if_empty()
"""

_READ = """
local expired_at, reader, reader_ttl, messages_max, bytes_max = unpack(ARGV, 3)
delete_if_empty()
if not had_expired(expired_at) then return false end
if (redis.call('GET', restorer) or reader) ~= reader then return false end
redis.call('SET', restorer, reader, 'EX', reader_ttl)

local tags = redis.call('ZRANGE', order, 0, messages_max - 1)
local has_pruned = false
for _, tag in ipairs(tags) do
  if not belongs(tag, scores) or redis.call('HEXISTS', unacked, tag) == 0 then
    remove(tag)
    has_pruned = true
  end
end
if has_pruned then return {} end

local batch, bytes = {}, 0
for _, tag in ipairs(tags) do
  local text = redis.call('HGET', unacked, tag)
  table.insert(batch, {tag, text})
  bytes = bytes + #text
  if bytes >= tonumber(bytes_max) then break end
end
return batch
"""

# A message is in its queues before it leaves kombu's tables, so that an error loses nothing.
_RESTORE = """
local expired_at, push = ARGV[3], ARGV[4]
if not had_expired(expired_at) then return {} end
local done = {}
for _, message in ipairs(cjson.decode(ARGV[5])) do
  local tag, text, queues = unpack(message)
  if belongs(tag, scores) then
    for _, queue in ipairs(queues) do redis.call(push, queue, text) end
    if #queues > 0 then
      redis.call('ZREM', index, tag)
      redis.call('HDEL', unacked, tag)
    end
    table.insert(done, tag)
  end
  remove(tag)
end
delete_if_empty()
return done
"""


@dataclass(frozen=True, slots=True)
class Lease:
    """The name of a lease.  It tells other workers all that they need to know of its owner."""

    id: str
    period_s: float
    worker: str

    @classmethod
    def new(cls, worker: str, period_s: float, app: str = "") -> Self:
        """`app`: from `app_id`."""
        return cls(f"{app}-{os.urandom(8).hex()}", period_s, worker)

    def successor(self) -> Self:
        """Return a new lease of the same worker."""
        app, _, _ = self.id.partition("-")
        return self.new(self.worker, self.period_s, app)

    @classmethod
    def parse(cls, text: str) -> Self:
        id, period_s, worker = text.split(" ", 2)
        return cls(id, float(period_s), worker)

    def __str__(self) -> str:
        return f"{self.id} {float(self.period_s)} {self.worker}"


@dataclass(frozen=True, slots=True)
class Coverage:
    """Selects the messages that a script adds to a lease: those of these tasks, and those with this stamp."""

    tasks: tuple[str, ...]
    stamp: str


@dataclass(slots=True)
class StoredMessage:
    """A message of an expired lease, already marked as redelivered."""

    tag: str
    payload: dict[str, Any]
    #: The keys of the lists to put it into.  Without any, it only leaves the lease, and waits for the visibility timeout.
    queues: list[str]

    @property
    def headers(self) -> dict[str, Any]:
        headers: dict[str, Any] = self.payload["headers"]
        return headers


class LeaseStore:
    """The leases in one Redis.  Each method raises the errors of redis-py.

    It connects by itself, also after its channel is closed.  Its methods take none of kombu's locks, so a thread of the operating
    system can use them under gevent and eventlet.
    """

    def __init__(self, channel: Any, *, own_timeout_s: float | None = None) -> None:
        """With `own_timeout_s`, the store has a connection of its own.  Otherwise it uses those of the channel."""
        self.visibility_timeout_s = float(channel.visibility_timeout)
        #: The error for a command that Redis has received and refused.
        self.ResponseError: type[Exception] = channel.ResponseError
        self._channel = channel
        self._prefix = key_prefix(channel)
        self._client = unprefixed_client(channel) if own_timeout_s is None else separate_client(channel, own_timeout_s)
        sources = _ADD, _REMOVE, _RENEW, _REFRESH, _PRUNE, _MOVE, _READ, _RESTORE, _TRY
        self._scripts = {source: self._client.register_script(PRELUDE + source) for source in sources}

    def disconnect(self) -> None:
        self._client.connection_pool.disconnect()

    def try_commands(self, queues: Sequence[str]) -> None:
        """Raise `ResponseError` if Redis refuses a command or a key that a lease on messages of these queues needs."""
        self._run(_TRY, Lease.new("", 0), more_keys=keys_of_lists(self._channel, queues))

    # --- A worker's own lease -----------------------------------------------------------------------------------------------------

    def add(self, lease: Lease, tag: str) -> None:
        """Add a message that has just arrived, and renew the lease."""
        self._run(_ADD, lease, tag, next_place())

    def remove(self, lease: Lease, tag: str) -> None:
        """Leave a message to its visibility timeout."""
        self._run(_REMOVE, lease, tag)

    def renew(self, lease: Lease) -> tuple[float, list[Lease]]:
        """Renew the lease.  Return Redis's time, and the app's leases that have expired."""
        now, expired = self._run(_RENEW, lease, _EXPIRED_MAX)
        return float(now), [Lease.parse(name.decode()) for name in expired]

    def refresh(self, lease: Lease, tags: Sequence[str]) -> None:
        """Restart the visibility timeout of those messages that still belong to the lease."""
        self._run(_REFRESH, lease, json.dumps(tags))

    def prune(self, lease: Lease, tags: Sequence[str]) -> set[str]:
        """Remove those tags whose messages no longer belong to the lease, and return the others."""
        return {tag.decode() for tag in self._run(_PRUNE, lease, json.dumps(tags))}

    def move(self, old: Lease, new: Lease, tags: Sequence[str]) -> None:
        """Move those messages that still belong to the old lease, and renew the new one."""
        self._run(_MOVE, new, json.dumps(tags), more_keys=_keys_of(self._channel, old))

    # --- An expired lease ---------------------------------------------------------------------------------------------------------

    def read(self, lease: Lease, *, expired_at: float, restorer: str) -> list[StoredMessage] | None:
        """Return the oldest messages of a lease.  An empty batch means that outdated tags were removed instead: read again.

        Returns None if the lease is gone, has a deadline after `expired_at`, or has another restorer.
        """
        rows = self._run(_READ, lease, expired_at, restorer, _RESTORER_TTL_S, BATCH_MESSAGES_MAX, BATCH_BYTES_MAX)
        if rows is None:
            return None

        batch = []
        routes: dict[tuple[str, str], set[str]] = {}
        for tag, text in rows:
            payload, exchange, routing_key = json.loads(text)
            mark_redelivered(payload)
            if (exchange, routing_key) not in routes:
                routes[exchange, routing_key] = self._route(exchange, routing_key)
            queues = keys_of_queues(self._channel, routes[exchange, routing_key], payload)
            batch.append(StoredMessage(tag.decode(), payload, queues))
        return batch

    def restore(self, lease: Lease, batch: Sequence[StoredMessage], *, expired_at: float, to_front: bool) -> list[StoredMessage]:
        """Put those messages into their queues that still belong to the expired lease, in their order, and return them."""
        rows = [(message.tag, json.dumps(message.payload), message.queues) for message in batch]
        push = "LPUSH"
        if to_front:  # workers take messages from the right
            push = "RPUSH"
            rows.reverse()
        queues = {queue for message in batch for queue in message.queues}
        done = set(self._run(_RESTORE, lease, expired_at, push, json.dumps(rows), more_keys=list(queues)))
        return [message for message in batch if message.tag.encode() in done]

    def give_way(self, lease: Lease) -> None:
        """Let another worker become the restorer of the lease."""
        *_, restorer_key = _keys_of(self._channel, lease)
        self._client.delete(restorer_key)

    def _route(self, exchange: str, routing_key: str) -> set[str]:
        """Return the queues of a message.  Kombu's own lookup takes each exchange for direct that this worker has not declared."""
        if not exchange:
            return {routing_key} if routing_key else set()
        queues = set()
        for binding in self._client.smembers(self._prefix + self._channel.keyprefix_queue % exchange):
            key, pattern, queue = binding.decode().split(self._channel.sep, 2)
            if re.match(pattern or f"{re.escape(key)}$", routing_key or ""):  # only a topic exchange has patterns
                queues.add(queue)
        return queues

    def _run(self, source: str, lease: Lease, *arguments: str | float, more_keys: Sequence[str] = ()) -> Any:
        keys = [*keys_of_prelude(self._channel, lease), *more_keys]
        return self._scripts[source](keys, [str(lease), lease.period_s, *arguments])


def app_id(name: str | None, channel: Any) -> str:
    """Return what tells an app from others in the same tables: its name, and all that decides the keys of its queues."""
    facts = [name, key_prefix(channel), channel.sep, list(channel.priority_steps)]
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:12]


def keys_of_prelude(channel: Any, lease: Lease) -> list[str]:
    unacked, index = keys_of_tables(channel)
    return [unacked, index, f"{unacked}.coord.leases", *_keys_of(channel, lease)]


def _keys_of(channel: Any, lease: Lease) -> list[str]:
    unacked, _ = keys_of_tables(channel)
    return [f"{unacked}.coord.{lease.id}.{part}" for part in ("order", "scores", "restorer")]


def is_broadcast(message: Any) -> bool:
    """Return whether each worker has got this message from a fanout exchange.  Redis cannot deliver it again."""
    return bool(message.channel.typeof(message.delivery_info.get("exchange")).type == "fanout")
