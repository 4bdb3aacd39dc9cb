"""Amazon SQS as the broker, imitated by moto on the loopback address.  `make test-slow` installs moto and boto3."""

import json
import os
import socket
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from celery.app.task import Context
from coord_celery.messages.headers import PARKED_HEADER, message_id_of
from coord_celery.messages.task_message import TaskMessage, receive
from coord_celery.waiting import lost_turns
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.waiting.parking import TaskRefused, parking_path
from coord_celery.waiting.sender import QueueDown, Sender

from coord_core.server.ports import reserve
from tests.coord_celery.conftest import assert_no_overlap, close_shop, open_shop
from tests.coord_celery.queued import dispatch, run_next, take, worker_request
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("sqs")]

PACKAGES = Path(__file__).parents[3] / "build/sqs"


@pytest.fixture(scope="module")
def endpoint():
    """Start moto.  With these variables, boto3 reads no credentials of the machine, and connects to nothing else."""
    if not (PACKAGES / "moto").exists():
        pytest.fail("these tests need moto: run `make build/sqs/.installed`")
    with reserve("127.0.0.1") as kept, pytest.MonkeyPatch.context() as changed:
        port = kept.getsockname()[1]
        url = f"http://127.0.0.1:{port}"
        variables = {"ACCESS_KEY_ID": "dummy", "SECRET_ACCESS_KEY": "dummy", "DEFAULT_REGION": "us-east-1", "ENDPOINT_URL": url}
        variables |= {"EC2_METADATA_DISABLED": "true", "CONFIG_FILE": os.devnull, "SHARED_CREDENTIALS_FILE": os.devnull}
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            changed.delenv(name)
        for name, value in variables.items():
            changed.setenv(f"AWS_{name}", value)
        changed.setenv("no_proxy", "127.0.0.1")
        changed.setattr(sys, "path", [*sys.path, str(PACKAGES)])
        command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
        process = subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(PACKAGES)}, stderr=subprocess.DEVNULL)
        try:
            until(lambda: listens(port), "moto listens")
            yield url
        finally:
            process.terminate()
            process.wait()


def listens(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def sqs(endpoint):
    import boto3

    return boto3.client("sqs", endpoint_url=endpoint)


@pytest.fixture
def make_shop(endpoint, sqs, tmp_path, redis_socket, cluster):
    """Open a shop whose queue an operator has created."""
    shops = []

    def make(*, fifo=False, visibility_s=600, **environment):
        queue = uuid.uuid4().hex + (".fifo" if fifo else "")
        sqs.create_queue(
            QueueName=queue, Attributes={"VisibilityTimeout": str(visibility_s)} | ({"FifoQueue": "true"} if fifo else {})
        )
        url = f"{endpoint}/123456789012/{queue}"
        options = {"is_secure": False, "wait_time_seconds": 1, "polling_interval": 0.1, "predefined_queues": {queue: {"url": url}}}
        settings = json.dumps({"task_default_queue": queue, "broker_transport_options": options})
        broker = endpoint.replace("http://", "sqs://dummy:dummy@")
        shops.append(open_shop(tmp_path, broker, redis_socket, cluster, SHOP_SETTINGS=settings, **environment))
        shops[-1].queue_url = url
        return shops[-1]

    yield make
    for shop in shops:
        close_shop(shop)


def messages_in(sqs, shop):
    names = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible", "ApproximateNumberOfMessagesDelayed"]
    return sum(map(int, sqs.get_queue_attributes(QueueUrl=shop.queue_url, AttributeNames=names)["Attributes"].values()))


@pytest.mark.parametrize(("fifo", "pool"), [(False, "prefork"), (True, "prefork"), (False, "threads")])
def test_tasks_wait_in_the_cluster_and_each_runs_once(make_shop, sqs, fifo, pool):
    shop = make_shop(fifo=fifo)
    shop.start_worker("-c", "2", "--pool", pool)
    with shop.lock("in_turn", 'name="k"'):
        results = [shop.task("in_turn").delay("k", padding="x" * size) for size in (0, 0, 100_000)]
        shop.wait_parked(*results)
        until(lambda: messages_in(sqs, shop) == 0, "their messages are deleted")
    assert all(result.get(timeout=60) for result in results)
    until(lambda: messages_in(sqs, shop) == 0, "the new messages are deleted")
    assert len(shop.runs()) == 3
    assert_no_overlap(shop.runs())


@pytest.mark.parametrize("fifo", [False, True])
def test_task_goes_back_to_the_broker_with_a_countdown(make_shop, sqs, fifo):
    shop = make_shop(fifo=fifo)
    result = shop.task("in_turn").apply_async(("k",), MessageDeduplicationId="one")
    with shop.lock("in_turn", 'name="k"'), pytest.MonkeyPatch.context() as changed:
        changed.setattr("coord_celery.waiting.parking.encode_message", lambda *_: bytes(300_000))  # too large for the cluster
        run_next(shop.task("in_turn"))
    assert (shop.waiting(), messages_in(sqs, shop)) == (0, 1)
    shop.start_worker("-c", "1")
    assert result.get(timeout=60)


def test_copy_after_the_visibility_timeout_does_not_run(make_shop, sqs):
    shop = make_shop(visibility_s=2)
    shop.start_worker("-c", "2")
    gate = shop.gate()
    result = shop.task("in_turn_acknowledged_late").delay("k", gate)
    shop.run_of(result.id)
    until(shop.waiting, "a copy waits")
    shop.open_gate(gate)
    assert result.get(timeout=60)
    until(lambda: not shop.waiting() and not messages_in(sqs, shop), "the copy is dropped")
    assert shop.task("in_turn_acknowledged_late").delay("k").get(timeout=60)
    assert [run.task_id for run in shop.runs()].count(result.id) == 1


def test_deliveries_of_a_message_without_a_number_are_known_as_copies(make_shop):
    shop, seen = make_shop(visibility_s=0), []
    task = shop.task("in_turn")
    shop.app.send_task(task.name, ("k",))
    with shop.app.connection_for_read() as connection:
        for _ in range(2):
            message = until(lambda: connection.default_channel.basic_get(shop.app.conf.task_default_queue, no_ack=True), "it comes")
            receive(request := worker_request(task, message))
            seen.append((message_id_of(Context(request.request_dict)), request.delivery_info["redelivered"]))
    assert seen == [(seen[0][0], False), (seen[0][0], True)]


def test_task_that_has_waited_is_neither_deduplicated_nor_delayed_again(make_shop):
    shop = make_shop(fifo=True)
    task = shop.task("in_turn")
    with shop.lock("in_turn", 'name="k"'):
        task.apply_async(("k",), MessageGroupId="group", MessageDeduplicationId="one", DelaySeconds=1)
        run_next(task)
    dispatch(shop.app)
    properties = take(task).properties
    assert properties["MessageGroupId"] == "group"
    assert not properties.keys() & {"MessageDeduplicationId", "DelaySeconds"}


def test_lost_turn_is_noticed_without_remote_control(make_shop, monkeypatch):
    monkeypatch.setattr(lost_turns, "LOST_S", 0)
    shop = make_shop()
    task, lot = shop.task("in_turn"), shop.client.parking(parking_path(shop.app))
    with shop.lock("in_turn", 'name="k"'):
        for _ in range(2):
            task.delay("k")
            run_next(task)
    dispatch(shop.app)
    turns, key = LostTurns(shop.app, shop.client), lot.info().keys[0].key
    turns.check()
    assert len(lot.waiting(key)) == 1
    take(task)
    turns.check()
    assert len(lot.waiting(key)) == 0


@pytest.mark.parametrize("fault", ["too large", "unknown queue", "deleted queue"])
def test_only_a_message_that_sqs_can_never_take_is_refused(make_shop, sqs, fault):
    shop = make_shop()
    if fault == "deleted queue":
        sqs.delete_queue(QueueUrl=shop.queue_url)
    place = {"exchange": "", "routing_key": "unknown" if fault == "unknown queue" else shop.app.conf.task_default_queue}
    body = bytes(2_000_000 if fault == "too large" else 1)
    message = TaskMessage(body, {PARKED_HEADER: "n ok k"}, place | {"content_type": "application/data"})
    with pytest.raises(TaskRefused if fault == "too large" else QueueDown):
        Sender(shop.app).send(message, goes_first=True)
