"""RabbitMQ 4 and its faults: one node, or a cluster of three."""

import json
import signal
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, ClassVar

import amqp

from bench.faults import plan
from bench.faults.broker import COMMON_ROWS, QUEUE, Fault
from tests.coord_celery.manual import quorum_settings
from tests.coord_celery.rabbitmq import RabbitMQ, RabbitMQCluster

_ALARM_S = 20
#: With quorum queues, messages with a countdown wait in queues whose names start with this.
_DELAY_QUEUES = "celery_delayed_"


class FaultyRabbitMQ:
    name = "rabbitmq4"
    title = "RabbitMQ 4"
    rows: ClassVar[Mapping[Fault, str]] = {
        **COMMON_ROWS,
        Fault.RESTART: "RabbitMQ restarts",
        Fault.ALARM: f"a memory alarm of {_ALARM_S} s",
        Fault.NODE_KILLED: "one node of three is killed",
    }

    #: The node that the fault strikes, and one that runs afterwards.  Clients connect to the first of their URLs.
    _first: RabbitMQ
    _last: RabbitMQ

    def __init__(self, fault: Fault, *, programs: Path, has_quorum_queue: bool = False) -> None:
        self.fault = fault
        self._settings = quorum_settings() if has_quorum_queue else {}
        self._programs = programs

    def start(self, folder: Path, cleanup: ExitStack) -> dict[str, Any]:
        home = folder / "rabbitmq"
        home.mkdir()
        servers: RabbitMQ | RabbitMQCluster
        if self.fault is Fault.NODE_KILLED:
            servers = RabbitMQCluster(home, 3, self._programs)
            self._first, _, self._last = servers.nodes
        else:
            servers = self._first = self._last = RabbitMQ(home, self._programs)
        cleanup.callback(servers.stop, signal.SIGKILL)
        servers.start()
        return {"broker_url": servers.url, **self._settings}

    def prepare(self) -> None:
        if self.fault is not Fault.NODE_KILLED:
            return
        # RabbitMQ puts a queue, or its leader, on the node of the client that declares it.
        local = self._first.control("list_queues", "--local", "name").split()
        if QUEUE not in local:
            raise RuntimeError(f"the queue or its leader is not on {self._first.name}")

    def strike(self) -> None:
        node = self._first
        match self.fault:
            case Fault.RESTART:
                node.stop()
                time.sleep(1)
                node.start()
            case Fault.ALARM:
                # Each command takes effect near its end, so the time counts from the start of the first one.
                end_s = time.monotonic() + _ALARM_S
                node.raise_alarm()
                time.sleep(max(0, end_s - time.monotonic()))
                node.clear_alarm()
            case Fault.NODE_KILLED:
                node.stop(signal.SIGKILL)
            case _:
                raise ValueError(f"{self.fault} is not a fault of RabbitMQ")

    def has_queued_messages(self) -> bool:
        with amqp.Connection(self._last.address) as connection:
            try:
                return bool(connection.channel().queue_declare(QUEUE, passive=True).message_count)
            except amqp.NotFound:
                return False  # the node of a classic queue is down

    def has_leased_messages(self) -> bool:
        return False  # RabbitMQ delivers a message again as soon as its connection closes

    def remaining_names(self) -> set[str]:
        if self.fault is Fault.NODE_KILLED:
            self._first.start()  # only this node has the messages of a classic queue
        queues = json.loads(self._last.control("list_queues", "name", "--formatter", "json"))
        delay_queues = [queue["name"] for queue in queues if queue["name"].startswith(_DELAY_QUEUES)]
        names = set()
        with amqp.Connection(self._last.address) as connection:
            channel = connection.channel()
            for queue in [*delay_queues, QUEUE]:
                while message := channel.basic_get(queue, no_ack=True):
                    names.add(plan.name_of(message.headers))
        return names
