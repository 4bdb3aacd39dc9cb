"""A default never stops a worker that plain Celery would start, and a setting that cannot work does."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import redis
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from coord_celery import init_app
from coord_celery.brokers.redis.adapter import support as redis_support
from coord_celery.brokers.redis.adapter.unacked import is_temporary
from coord_celery.brokers.redis.restart import RedisRestartStep
from coord_celery.brokers.redis.support import RedisSupport, RedisSupportStep
from kombu.transport import memory
from kombu.transport import redis as kombus

from tests.coord_celery.brokers.redelivery.conftest import logged, send, wait_for
from tests.support.redis_servers import HOST, RedisProcess
from tests.support.waiting import until

LEASE, SAFE = "coord_redeliver_after", "coord_safe_redis"


class OwnPassword(kombus.Transport):
    class Channel(kombus.Channel):
        def _connparams(self, asynchronous=False):
            return super()._connparams(asynchronous)


class OwnFormat(kombus.Transport):
    class Channel(kombus.Channel):
        def _put(self, queue, message, **options):
            return super()._put(queue, message, **options)


class Unrelated(memory.Transport):
    driver_type = "redis"
    polling_interval = None


@pytest.fixture
def connect(broker):
    """Return something like a worker's consumer that has just connected."""

    def connect(*, url=broker.url, prefix="", transport=None, **settings):
        app = Celery("shop", broker=url, set_as_current=False)
        settings = {"coord_url": f"coord://{HOST}:1", **settings}
        names = {(prefix + name).upper() if prefix else name: value for name, value in settings.items()}
        app.config_from_object(names, namespace=prefix.rstrip("_") or None)
        init_app(app)
        connection = stack.enter_context(app.connection_for_read(transport=transport))
        return SimpleNamespace(app=app, connection=connection, task_consumer=app.amqp.TaskConsumer(connection))

    with ExitStack() as stack:
        yield connect


def start(consumer):
    for step in (RedisRestartStep, RedisSupportStep, RedisSupportStep):
        step(consumer).start(consumer)
    return consumer.coord_redis


class OtherBroker(memory.Transport):
    driver_type = "sqs"


def test_period_of_the_lease_is_refused_with_another_broker_except_that_of_tests(connect):
    with pytest.raises(ImproperlyConfigured, match=f"{LEASE} has no effect, because the broker is not Redis"):
        start(connect(transport=OtherBroker, **{LEASE: 60}))
    assert start(connect(transport=OtherBroker)) == start(connect(url="memory://", **{LEASE: 60})) == RedisSupport()


def forbid(broker, *rules):
    broker.client.execute_command("ACL", "SETUSER", "default", *rules)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if " runs without " in record.getMessage()]


@pytest.mark.parametrize("transport", [None, OwnPassword])
@pytest.mark.parametrize("is_full", [False, True])
def test_worker_has_both_by_default_and_the_check_changes_nothing(connect, broker, caplog, is_full, transport):
    consumer = connect(transport=transport)
    broker.client.lpush("celery", "first", "second")
    keys = set(broker.client.keys())
    if is_full:
        broker.make_full()
    assert start(consumer) == RedisSupport(is_channel_known=True, has_lease=True, has_safe_fetching=True)
    assert (set(broker.client.keys()), broker.client.lrange("celery", 0, -1)) == (keys, ["second", "first"])
    assert warnings(caplog) == []


@pytest.mark.parametrize(
    ("settings", "has_lease", "has_safe_fetching"),
    [
        ({LEASE: False}, False, True),
        ({SAFE: False}, True, False),
        ({"broker_transport_options": {"polling_interval": 10}}, True, False),
        ({"broker_transport_options": {"polling_interval": 10}, SAFE: True}, True, True),
    ],
)
def test_settings_of_the_app_win(connect, caplog, settings, has_lease, has_safe_fetching):
    assert start(connect(**settings)) == RedisSupport(True, has_lease, has_safe_fetching)
    assert warnings(caplog) == []


FAULTS = {
    "no scripts": ({}, ["-@scripting"], [LEASE, SAFE]),
    "no BLMOVE": ({}, ["-blmove"], [SAFE]),
    "no LTRIM": ({}, ["-ltrim"], [SAFE]),
    "no HEXISTS": ({}, ["-hexists"], [LEASE]),
    "only kombu's keys": ({}, ["resetkeys", "~celery*", "~_kombu*", "~unacked", "~unacked_*"], [LEASE]),
    "no ack_emulation": ({"broker_transport_options": {"ack_emulation": False}}, [], [LEASE, SAFE]),
    "subclass": ({"transport": OwnFormat}, [], [LEASE, SAFE]),
    "unrelated transport": ({"transport": Unrelated}, [], [LEASE, SAFE]),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_default_falls_back_with_one_line(connect, broker, caplog, fault):
    options, rules, off = FAULTS[fault]
    consumer = connect(**options)
    forbid(broker, *rules)
    support = start(consumer)
    assert (support.has_lease, support.has_safe_fetching) == (LEASE not in off, SAFE not in off)
    [line] = warnings(caplog)
    assert line.startswith(f"this worker runs without {' and '.join(off)}: ")
    assert "\n" not in line
    forbid(broker, "allkeys")
    assert broker.client.keys("*coord*") == []


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("prefix", ["", "CELERY_"])
def test_setting_that_cannot_work_stops_the_worker_and_is_named(connect, broker, fault, prefix):
    options, rules, (setting, *_) = FAULTS[fault]
    consumer = connect(prefix=prefix, **options, **{setting: True})
    forbid(broker, *rules)
    with pytest.raises(ImproperlyConfigured, match=f"{prefix + setting.upper() if prefix else setting} cannot work"):
        start(consumer)


def test_default_falls_back_if_redis_lacks_a_command(connect, tmp_path, caplog):
    with RedisProcess(tmp_path / "other", "--rename-command", "BLMOVE", "") as server:
        assert not start(connect(url=server.url)).has_safe_fetching
    assert "unknown command" in warnings(caplog)[0]


def test_default_falls_back_if_kombu_has_changed(connect, monkeypatch, caplog):
    monkeypatch.delattr("kombu.transport.redis.Channel._flush_brpop_reauth")
    assert start(connect()) == RedisSupport()
    assert "_flush_brpop_reauth; use kombu 5.7" in warnings(caplog)[0]


def test_worker_waits_while_redis_is_read_only(connect, broker, monkeypatch, caplog):
    consumer = connect()
    broker.client.replicaof(HOST, broker.port)
    pauses = []
    monkeypatch.setattr(redis_support, "time", SimpleNamespace(sleep=lambda _: pauses.append(broker.client.replicaof("NO", "ONE"))))
    assert start(consumer) == RedisSupport(is_channel_known=True, has_lease=True, has_safe_fetching=True)
    assert (len(pauses), warnings(caplog)) == (1, [])


@pytest.mark.parametrize(
    ("error", "is_expected"),
    [
        (redis.ResponseError("BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."), True),
        (redis.ResponseError("Error running script: @user_script:1: -READONLY You can't write against a read only replica."), True),
        (redis.ResponseError("MISCONF Redis is configured to save RDB snapshots"), True),
        (redis.exceptions.ClusterCrossSlotError("Keys in request don't hash to the same slot"), False),
        (redis.ResponseError("scripts are disabled"), False),
    ],
)
def test_temporary_errors_are_told_from_refusals(error, is_expected):
    assert is_temporary(error) is is_expected


def test_closing_a_channel_without_ack_emulation_gives_its_messages_back(connect, broker):
    consumer = connect(broker_transport_options={"ack_emulation": False})
    start(consumer)
    consumer.connection.Producer().publish("", routing_key="celery")
    assert consumer.task_consumer.channel.basic_get("celery")
    consumer.task_consumer.channel.close()
    assert broker.client.llen("celery") == 1


@pytest.mark.slow
def test_worker_starts_if_its_queue_and_kombus_tables_have_different_slots(make_shop, tmp_path):
    with RedisProcess(tmp_path / "cluster", "--cluster-enabled", "yes", "--cluster-port", "0") as server:
        server.client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        until(lambda: server.client.execute_command("CLUSTER INFO")["cluster_state"] == "ok", "the cluster is up")
        tables = {"unacked_key": "{unacked}", "unacked_index_key": "{unacked}_index"}
        settings = {LEASE: None, "task_default_queue": "{jobs}", "worker_enable_remote_control": False}
        shop = make_shop(url=server.url, transport=tables, **settings)
        shop.start_worker("-c", "1")
        send(shop, "singleton", "task")
        wait_for(shop, "end", "task")
        until(lambda: not server.client.exists("{unacked}"), "the message is acknowledged")
    assert len(logged(shop, f"runs without {LEASE} and {SAFE}")) == 1
