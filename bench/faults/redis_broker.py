"""Redis and its faults: one server, a pair with Sentinel, or servers behind a gateway."""

import json
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, ClassVar

from bench.faults import plan
from bench.faults.broker import COMMON_ROWS, QUEUE, Fault
from bench.faults.gateway import Gateway
from tests.support.redis_servers import HOST, RedisProcess, RedisWithSentinel
from tests.support.waiting import until

#: Real gateways allow some minutes.  So kombu's periodic requests are more frequent, too.
_IDLE_S_MAX = 5
_FREQUENT_REQUESTS = {"health_check_interval": 2, "unacked_restore_interval": 1, "unacked_restore_throttle": 1}


class FaultyRedis:
    name = "redis"
    title = "Redis"
    rows: ClassVar[Mapping[Fault, str]] = {
        **COMMON_ROWS,
        Fault.RESTART: "Redis restarts",
        Fault.FULL: "Redis is full for 3 s",
        Fault.FROZEN: "Redis is frozen for 8 s",
        Fault.MASTER_STOPPED: "Sentinel's master is stopped",
        Fault.MASTER_FROZEN: "Sentinel's master is frozen",
        Fault.READONLY: "a failover behind one address",
        Fault.IDLE: "a gateway drops idle connections",
    }

    #: The Redis that the fault strikes, and the one that has the messages afterwards.
    _first: RedisProcess
    _last: RedisProcess
    _gateway: Gateway

    def __init__(self, fault: Fault) -> None:
        self.fault = fault

    def start(self, folder: Path, cleanup: ExitStack) -> dict[str, Any]:
        if self.fault in (Fault.MASTER_STOPPED, Fault.MASTER_FROZEN):
            servers = cleanup.enter_context(RedisWithSentinel(folder, down_after_s=3))
            self._first, self._last = servers.master, servers.replica
            return {"broker_url": servers.url, "broker_transport_options": {"master_name": servers.master_name}}
        self._first = self._last = cleanup.enter_context(RedisProcess(folder))
        if self.fault is Fault.READONLY:
            self._last = cleanup.enter_context(RedisProcess(folder / "replica"))
            self._last.client.replicaof(HOST, self._first.port)
            self._gateway = cleanup.enter_context(Gateway(self._first.port))
            return {"broker_url": f"redis://{HOST}:{self._gateway.port}"}
        if self.fault is Fault.IDLE:
            self._gateway = cleanup.enter_context(Gateway(self._first.port, idle_s_max=_IDLE_S_MAX))
            return {"broker_url": f"redis://{HOST}:{self._gateway.port}", "broker_transport_options": _FREQUENT_REQUESTS}
        return {"broker_url": self._first.url}

    def prepare(self) -> None:
        if self.fault is Fault.READONLY:
            until(lambda: self._last.client.info()["master_link_status"] == "up", "the replica follows the primary")

    def strike(self) -> None:
        redis = self._first
        match self.fault:
            case Fault.RESTART:
                redis.stop()
                time.sleep(1)
                redis.start()
            case Fault.FULL:
                redis.make_full()
                time.sleep(3)
                redis.make_room()
            case Fault.FROZEN:
                redis.freeze()
                time.sleep(8)
                redis.thaw()
            case Fault.MASTER_STOPPED:
                redis.stop()
            case Fault.MASTER_FROZEN:
                redis.freeze()
            case Fault.READONLY:
                self._swap_roles()
            case Fault.IDLE:
                pass  # the gateway drops idle connections all the time
            case _:
                raise ValueError(f"{self.fault} is not a fault of Redis")

    def has_queued_messages(self) -> bool:
        return bool(self._last.client.llen(QUEUE))

    def has_leased_messages(self) -> bool:
        return bool(self._last.client.hlen("unacked"))

    def remaining_names(self) -> set[str]:
        queued, unacknowledged = self._last.client.pipeline().lrange(QUEUE, 0, -1).hvals("unacked").execute()
        messages = [*map(json.loads, queued), *(json.loads(text)[0] for text in unacknowledged)]
        return {plan.name_of(message["headers"]) for message in messages}

    def _swap_roles(self) -> None:
        """Promote the replica without losing a write.  Open connections stay with the former primary, which becomes a replica."""
        with self._gateway.admission:
            self._first.client.execute_command("FAILOVER")
            until(lambda: self._last.client.info()["role"] == "master", "the replica is promoted")
            self._gateway.target_port = self._last.port
