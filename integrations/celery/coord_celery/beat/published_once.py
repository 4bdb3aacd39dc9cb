"""`PublishedOnce`: lets Redis accept each task of the beats only once.

A beat can die after Redis has a task and before the cluster knows that.  Its command can also arrive late, when another beat leads.
So a beat does not write a message to its queue directly.  It runs a script, which writes nothing if another beat has started to
publish, or if the queue has got the task before.  The script uses two kinds of keys:

    _coord.beat.leader.<cluster>.<schedule>                 which beat publishes: a random text, written before each batch of tasks
    _coord.beat.sent.<cluster>.<task id>.<due time>.<queue> the queue has got the task; deleted after the cluster has stored that

The id of the cluster keeps apart the schedules of two clusters, such as those of staging and production, that share a Redis.

Other brokers offer nothing like this: there, a task can be published twice after such a death.
"""

import logging
from typing import Any
from uuid import uuid4

from coord_celery.brokers.redis.adapter.unacked import key_prefix
from coord_celery.brokers.redis.adapter.writing import write_messages_with
from coord_celery.messages.headers import DUE_HEADER
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: TTL of the Redis keys.  A beat deletes its keys itself, so the TTL only matters if the beat dies.
_KEY_TTL_S = 24 * 3600

#: KEYS: the leader key, then the task keys to delete.  ARGV: the id of the beat.
_START_SCRIPT = """
redis.call('SET', KEYS[1], ARGV[1])
for sent = 2, #KEYS do redis.call('DEL', KEYS[sent]) end
"""

#: KEYS: queue, leader key, task key.  ARGV: the id of the beat, the command that writes the message, the message, the TTL in
#: seconds.  The task key is written last, so that an error loses no task.  The script uses `pcall`, because Redis 6 changes the
#: text of an error that `call` raises.
_SEND_SCRIPT = """
if redis.call('GET', KEYS[2]) ~= ARGV[1] then return 0 end
if redis.call('EXISTS', KEYS[3]) == 0 then
    local answer = redis.pcall(ARGV[2], KEYS[1], ARGV[3])
    if type(answer) == 'table' and answer.err then return answer end
    redis.call('SET', KEYS[3], '', 'EX', ARGV[4])
end
return 1
"""

#: Parts of the errors that Redis returns if its access rules or its configuration forbid the scripts.
_FORBIDDEN_ERRORS = ("permission", "unknown command", "user executing the script")


class PublishedOnce:
    """The deduplication state that all broker connections of one beat share."""

    def __init__(self, schedule: str) -> None:
        self._schedule = schedule
        self._cluster_id = ""
        self._beat = ""
        #: The Redis keys of tasks that were sent to the broker.  A key moves from `_sent` to `_stored` when the cluster has
        #: recorded its task as published.
        self._sent: list[str] = []
        self._stored: list[str] = []
        #: False if Redis does not allow the scripts, or if kombu writes messages with other commands than we know.
        self.is_possible = True

    def use(self, connection: Any) -> None:
        """Let a connection to Redis write each message with `send`."""
        write_messages_with(connection, self)

    @property
    def _leader_key(self) -> str:
        return f"_coord.beat.leader.{self._cluster_id}.{self._schedule}"

    def start(self, channel: Any, cluster_id: str) -> None:
        """Make Redis refuse the tasks of this cluster's other beats from now on.  Raises the errors of redis-py.

        This call may take long, so the caller then checks that it still leads.
        """
        self.keep()
        self._cluster_id = cluster_id
        if not self.is_possible:
            return
        self._beat, stored = uuid4().hex, self._stored[:]
        try:
            _run_script(channel, _START_SCRIPT, [self._leader_key, *stored], [self._beat])
        except channel.ResponseError as error:
            if not any(text in str(error).lower() for text in _FORBIDDEN_ERRORS):
                raise
            self.give_up(
                "Redis refuses a script: allow the commands EVALSHA, SCRIPT LOAD, GET, SET, EXISTS and DEL, and keys that start"
                f" with _coord.beat: {error}"
            )
        del self._stored[: len(stored)]

    def give_up(self, why: str) -> None:
        """From now on, publish like Celery's beat."""
        self.is_possible = False
        logger.warning("beat: if a beat dies, tasks may be published twice, because %s", why)

    def keep(self) -> None:
        """Keep the keys of all tasks that the cluster has not stored as published, because they may be sent again."""
        self._sent.clear()

    def stored(self) -> None:
        """Record that the cluster has stored all tasks sent so far as published."""
        self._stored += self._sent
        self._sent.clear()

    def send(self, channel: Any, command: str, queue: str, content: Any, message: Any) -> None:
        """Write a message to its queue with this command, unless the queue has got the task before.

        Raises `LeadershipLost` if another beat has started to publish, and the errors of redis-py.
        """
        # With the due time, because that of a singleton task can also resend an earlier task that may be lost.
        task = f"{message['properties']['correlation_id']}.{message['headers'].get(DUE_HEADER)}"
        sent = f"_coord.beat.sent.{self._cluster_id}.{task}.{queue}"
        if not _run_script(channel, _SEND_SCRIPT, [queue, self._leader_key, sent], [self._beat, command, content, _KEY_TTL_S]):
            raise errors.LeadershipLost("another beat has started to publish")
        self._sent.append(sent)


def _run_script(channel: Any, script: str, keys: list[str], arguments: list[Any]) -> Any:
    # Kombu adds its prefix only to the first key.
    keys = [keys[0], *(key_prefix(channel) + key for key in keys[1:])]
    with channel.conn_or_acquire() as client:
        return client.register_script(script)(keys=keys, args=arguments)
