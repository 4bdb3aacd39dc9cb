"""Redis restarts while a worker keeps a task until its ETA."""

import subprocess
import uuid

import pytest
import redis
from celery import Celery
from coord_celery.adapter.redis_unacked import restore_only_when_open

from tests.coord_celery.conftest import close_shop, open_shop, responds_to_ping
from tests.support.programs import program
from tests.support.waiting import until


def test_closing_a_channel_whose_redis_connection_is_already_closed_does_not_raise(redis_socket):
    """Kombu 5.7 raises AttributeError without our change."""
    app = Celery("kept", broker=f"redis+socket://{redis_socket}", set_as_current=False)
    app.conf.task_default_queue = uuid.uuid4().hex
    app.send_task("task", countdown=600)
    received = []
    with app.connection_for_read() as connection:
        channel = connection.default_channel
        restore_only_when_open(channel)
        app.amqp.TaskConsumer(connection, on_message=received.append).consume()
        connection.drain_events(timeout=60)
        assert received
        channel.connection.client = None
        channel.close()


@pytest.mark.more
def test_worker_continues_after_a_redis_restart(tmp_path, redis_socket, cluster):
    socket = tmp_path / "own.sock"

    def start():
        command = [program("redis-server"), "--port", "0", "--unixsocket", socket, "--dir", tmp_path, "--save", ""]
        server = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL)
        with redis.Redis(unix_socket_path=str(socket)) as client:
            until(lambda: responds_to_ping(client), "redis-server answers")
        return server

    server = start()
    shop = open_shop(tmp_path, f"redis+socket://{socket}", redis_socket, cluster)
    try:
        worker = shop.start_worker("-c", "1")
        shop.task("guarded").apply_async(("kept",), countdown=600)
        until(lambda: "received" in worker.log.read_text(), "the worker keeps the task")
        server.terminate()
        server.wait()
        server = start()
        assert shop.task("guarded").delay("new").get(timeout=60)
    finally:
        close_shop(shop)
        server.terminate()
        server.wait()
