"""Redis receives each periodic task once.  These tests use no cluster."""

import pytest
import redis
from coord_celery.beat.broker import BrokerConnection
from coord_celery.beat.settings import BeatSettings
from coord_celery.messages.headers import DUE_HEADER
from kombu import Exchange, Queue

from coord_core import errors
from tests.coord_celery.shop import make_app


@pytest.fixture
def database(redis_socket):
    """Return a client of an empty database."""
    with redis.Redis(unix_socket_path=str(redis_socket), db=63, decode_responses=True) as client:
        client.flushdb()
        yield client


@pytest.fixture
def start_beat(redis_socket):
    """Return the connection of a beat that has started to publish."""
    made = []

    def start(cluster_id="c1", **options):
        app = make_app({"SHOP_BROKER": f"redis+socket://{redis_socket}?virtual_host=63"})
        app.conf.broker_transport_options = options
        made.append(BrokerConnection(app, BeatSettings.read(app)))
        made[-1].start(cluster_id)
        return made[-1]

    yield start
    for connection in made:
        connection.close()


def send(beat, task="a", due="8:00", queue="tasks", **options):
    producer = beat.producer()
    producer.publish([], routing_key=queue, exchange="", correlation_id=task, headers={DUE_HEADER: due}, **options)


def test_task_is_written_to_redis_once_even_if_two_beats_send_it(start_beat, database):
    first = start_beat()
    send(first), send(first)
    second = start_beat()
    send(second)
    assert database.llen("tasks") == 1
    with pytest.raises(errors.LeadershipLost):
        send(first, "b")
    send(second, "b")
    send(second, due="9:00")  # a lost singleton task can be sent again
    send(second, queue="others")
    assert (database.llen("tasks"), database.llen("others")) == (3, 1)


def test_clusters_that_share_a_redis_do_not_deduplicate_each_others_tasks(start_beat, database):
    """This holds even if the names are equal, as in staging and production."""
    beats = start_beat("staging"), start_beat("production")
    for beat in beats * 2:
        send(beat)
    assert database.llen("tasks") == 2


def test_deduplication_keys_are_deleted_after_the_publish_is_recorded(start_beat, database):
    beat = start_beat()
    send(beat), send(beat, "b")
    beat.stored()
    beat.start("c1")
    assert database.keys("_coord.beat.sent.*") == []
    send(beat, "c")
    beat.start("c1")  # the cluster has refused to store that c is published
    send(beat, "d")
    beat.stored()
    beat.start("c1")
    send(beat, "c")
    assert database.llen("tasks") == 4


def test_deduplicated_publish_respects_kombus_key_prefix_priority_and_queue_expiry(start_beat, database):
    beat = start_beat(global_keyprefix="shop:")
    queue = Queue("short", Exchange(""), "short", expires=60)
    send(beat, queue="short", declare=[queue], priority=9)
    send(beat, queue="short", declare=[queue], priority=9)
    assert all(key.startswith("shop:") for key in database.keys("*"))
    (stored,) = database.keys("shop:short*")
    assert database.llen(stored) == 1
    assert 0 < database.ttl(stored) <= 60


def test_key_prefix_none_means_no_prefix(start_beat, database):
    send(start_beat(global_keyprefix=None))
    assert {key.partition(".")[0] for key in database.keys("*")} == {"tasks", "_coord"}


def test_message_to_a_fanout_exchange_is_deduplicated_too(start_beat, database):
    beat, everybody = start_beat(), Exchange("everybody", type="fanout")
    with database.pubsub(ignore_subscribe_messages=True) as channel:
        channel.psubscribe("*everybody*")
        channel.get_message(timeout=60)
        for _ in range(2):
            beat.producer().publish([], exchange=everybody, declare=[everybody], correlation_id="a", headers={DUE_HEADER: "8:00"})
        assert channel.get_message(timeout=60)
        assert channel.get_message(timeout=0.1) is None


def test_deduplication_is_turned_off_if_kombu_writes_messages_in_an_unknown_way(start_beat, database, monkeypatch, caplog):
    def put(channel, queue, message, **options):
        with channel.conn_or_acquire() as client:
            client.rpush(queue, "message")

    monkeypatch.setattr("kombu.transport.redis.Channel._put", put)
    beat = start_beat()
    assert beat.deduplicates
    send(beat)
    assert database.llen("tasks") == 1
    beat.start("c1")
    assert not beat.deduplicates
    assert "rpush" in caplog.text
