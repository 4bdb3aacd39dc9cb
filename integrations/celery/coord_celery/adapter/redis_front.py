"""Writes messages to the front of their queue in Redis.

A plain RPUSH would make a stack: while workers are busy, the last message would overtake the earlier ones, and no other message
would ever be taken.  So if the previous message is still in the queue, the new one goes behind it and behind one other message.
"""

import logging
from typing import Any

logger = logging.getLogger("coord.celery")

#: KEYS: the queue, whose front is its right end.  ARGV: the message, and the previous one, searched among the first 10,000.
#: LINSERT reads the whole queue from its back, so it is used only if too many messages would have to be moved.
_SCRIPT = """
local previous = redis.call('LPOS', KEYS[1], ARGV[2], 'RANK', -1, 'MAXLEN', 10000)
if not previous then return redis.call('RPUSH', KEYS[1], ARGV[1]) end
if previous <= 1 then return redis.call('LPUSH', KEYS[1], ARGV[1]) end
if redis.call('LLEN', KEYS[1]) - previous > 32 then
  return redis.call('LINSERT', KEYS[1], 'BEFORE', redis.call('LINDEX', KEYS[1], previous - 1), ARGV[1])
end
local ahead = redis.call('LRANGE', KEYS[1], previous - 1, -1)
redis.call('LTRIM', KEYS[1], 0, previous - 2)
return redis.call('RPUSH', KEYS[1], ARGV[1], unpack(ahead))
"""

#: For how many queues the previous message is remembered.
_QUEUES_MAX = 100


class FrontWriter:
    """A `Writer` (`redis_writing.py`) for one thread."""

    def __init__(self) -> None:
        self.is_possible = True
        #: False: the next messages go to the back, as usual.
        self.is_wanted = True
        self._previous: dict[str, Any] = {}

    def give_up(self, why: str) -> None:
        self.is_possible = False
        logger.warning("tasks that have waited go to the back of their queue, because %s", why)

    def send(self, channel: Any, command: str, queue: str, content: Any, message: Any) -> None:
        with channel.conn_or_acquire() as client:
            if command != "lpush" or not self.is_wanted:
                getattr(client, command)(queue, content)
                return
            try:
                client.register_script(_SCRIPT)(keys=[queue], args=[content, self._previous.pop(queue, "")])
            except channel.ResponseError:  # scripts are not allowed, or Redis is older than 6.0.6
                client.rpush(queue, content)
        self._previous[queue] = content
        if len(self._previous) > _QUEUES_MAX:
            del self._previous[next(iter(self._previous))]
