"""Real workers go on when Redis is full, restarts or freezes, and they keep their messages."""

import pytest
from kombu import Exchange, Queue

from tests.coord_celery.brokers.redelivery.conftest import PERIOD_S, POOLS, logged, names, send, wait_for
from tests.support.waiting import until

FULL = "Redis is full"


def wait_refused(broker, count):
    """Wait until Redis has refused so many more commands."""

    def refused():
        return broker.client.info("stats")["total_error_replies"]

    goal = refused() + count
    until(lambda: refused() >= goal, "the worker keeps trying", poll_s=0.1)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("pool", POOLS)
@pytest.mark.parametrize(("period_s", "is_safe"), [(None, None), (PERIOD_S, True), (False, None)])
def test_worker_acknowledges_requeues_and_waits_while_redis_is_full(make_shop, broker, pool, period_s, is_safe):
    shop = make_shop(coord_safe_redis=is_safe, coord_redeliver_after=period_s, transport={"global_keyprefix": "shop:"})
    shop.start_worker("-P", pool, "-c", "4")
    gate = shop.gate()
    tasks = ["requeued"] if pool == "solo" else ["requeued", "late", "singleton"]
    for task in tasks:
        send(shop, task, task, gate)
    wait_for(shop, "start", *tasks)

    broker.make_full()
    wait_refused(broker, 0 if pool == "solo" else 8)
    shop.open_gate(gate)
    until(lambda: not broker.client.exists("shop:unacked"), "the worker acknowledges and requeues")
    wait_refused(broker, 8)
    assert broker.client.llen(f"shop:{shop.app.conf.task_default_queue}") == 1

    broker.make_room()
    broker.wait_empty()
    assert sorted(names(shop, "end")) == sorted([*tasks, "requeued"])
    assert len(logged(shop, FULL)) == 1
    assert not logged(shop, "trying again") + logged(shop, "keeps trying") + logged(shop, "ERROR") + logged(shop, "CRITICAL")


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
@pytest.mark.parametrize("settings", [{"coord_safe_redis": False}, {"transport": {"polling_interval": 1}}], ids=["off", "polling"])
def test_worker_without_safe_fetching_leaves_the_backlog_in_a_full_redis(make_shop, broker, pool, settings):
    shop = make_shop(coord_redeliver_after=None, worker_prefetch_multiplier=1, **settings)
    worker = shop.start_worker("-P", pool, "-c", "1")
    gate = shop.gate()
    for name in "abc":
        send(shop, "late", name, gate)
    wait_for(shop, "start", "a")
    broker.make_full()
    shop.open_gate(gate)
    until(lambda: not broker.client.exists("unacked"), "the worker acknowledges")
    wait_refused(broker, 4)
    assert names(shop, "start") == ["a"]
    broker.make_room()
    broker.wait_empty()
    assert (names(shop, "end"), worker.process.poll()) == (["a", "b", "c"], None)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_worker_stops_starts_and_reconnects_while_redis_is_full(make_shop, broker, pool):
    shop = make_shop()
    queue = shop.app.conf.task_default_queue
    old = shop.start_worker("-P", pool, "-c", "1")
    send(shop, "late", "countdown", countdown=3600)
    broker.wait_leased(1)
    broker.make_full()
    old.process.terminate()
    assert old.process.wait(90) == 0
    assert broker.client.llen(queue) == 1

    new, stopped = (shop.start_worker("-P", pool, "-c", "1", ready=False) for _ in range(2))
    until(lambda: FULL in new.log.read_text() and FULL in stopped.log.read_text(), "the new workers wait")
    stopped.process.terminate()
    assert stopped.process.wait(90) == 0
    broker.make_room()
    broker.wait_leased(1)

    broker.make_full()
    broker.client.client_kill_filter(_type="normal", skipme=True)
    until(lambda: "Connection to broker lost" in new.log.read_text(), "the worker reconnects")
    wait_refused(broker, 8)
    broker.make_room()
    send(shop, "late", "next")
    wait_for(shop, "end", "next")
    assert not logged(shop, "Frequent restarts")


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS)
def test_worker_continues_if_a_full_redis_refuses_results_and_replies(make_shop, broker, pool):
    shop = make_shop(result_backend=broker.url)
    worker = shop.start_worker("-P", pool, "-c", "2")
    Queue("replies", Exchange("replies"), "replies").declare(channel=shop.app.connection_for_write().default_channel)
    gate = shop.gate()
    shop.app.send_task("singleton", ("running", gate)).forget()
    wait_for(shop, "start", "running")
    broker.make_full()
    shop.open_gate(gate)
    until(lambda: logged(shop, "command not allowed"), "the result is refused")
    with shop.app.producer_or_acquire() as producer:
        exchange = shop.app.control.mailbox.exchange
        ping = {"method": "ping", "arguments": {}, "reply_to": {"exchange": "replies", "routing_key": "replies"}}
        producer.publish(ping, exchange=exchange, declare=[exchange])
    if pool != "solo":  # there, the result's error has already made the worker reconnect
        until(lambda: logged(shop, "Control command error"), "the reply is refused")
    wait_refused(broker, 4)

    broker.make_room()
    send(shop, "late", "next")
    wait_for(shop, "end", "next")
    assert worker.process.poll() is None


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
@pytest.mark.parametrize("has_settings", [False, True])
def test_running_tasks_acknowledge_and_requeue_after_a_restart(make_shop, broker, pool, has_settings):
    shop = make_shop(
        coord_redeliver_after=3600 if has_settings else False,
        coord_safe_redis=has_settings,
        task_default_exchange="media",
        task_default_exchange_type="topic",
        task_default_routing_key="video.*",
    )
    worker = shop.start_worker("-P", pool, "-c", "3")
    gate = shop.gate()
    for task in ("late", "requeued"):
        send(shop, task, task, gate, exchange="media", routing_key="video.encode")
    wait_for(shop, "start", "late", "requeued")
    broker.stop()
    until(lambda: logged(shop, "Cannot connect"), "the worker has closed its channel")
    broker.start()
    send(shop, "late", "next")
    wait_for(shop, "end", "next")

    shop.open_gate(gate)
    until(lambda: names(shop, "end").count("requeued") == 2, "the requeued task runs again")
    until(lambda: not broker.client.exists("unacked"), "all messages are acknowledged")
    assert names(shop, "end").count("late") == 1
    assert worker.process.poll() is None


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_task_runs_again_if_a_full_redis_has_refused_its_retry_or_its_next_step(make_shop, broker, pool):
    shop = make_shop()
    shop.start_worker("-P", pool, "-c", "5")
    gate = shop.gate()
    successors = start_tasks_that_publish(shop, gate)
    broker.make_full()
    wait_refused(broker, 12)
    shop.open_gate(gate)
    until(lambda: not broker.client.exists("unacked"), "the tasks have failed")
    broker.make_room()
    wait_for(shop, "end", *successors)
    broker.wait_empty()
    assert [names(shop, "end").count(name) for name in successors] == [1] * 4


@pytest.mark.slow
def test_task_stays_failed_if_another_redis_is_full(make_shop, broker):
    shop = make_shop()
    shop.start_worker("-c", "1")
    send(shop, "blaming", "blaming")
    wait_for(shop, "end", "blaming")
    broker.wait_empty()
    assert names(shop, "end") == ["blaming"]


@pytest.mark.slow
def test_task_runs_again_if_it_could_not_publish_during_a_restart(make_shop, broker):
    shop = make_shop(coord_redeliver_after=False)
    shop.start_worker("-c", "5")
    gate = shop.gate()
    successors = start_tasks_that_publish(shop, gate)
    broker.stop()
    until(lambda: logged(shop, "Cannot connect"), "the worker has closed its channel")
    shop.open_gate(gate)
    until(lambda: len(logged(shop, "] reject") + logged(shop, "] raised")) == len(successors), "the tasks have failed")
    broker.start()
    wait_for(shop, "end", *successors)


@pytest.mark.slow
def test_task_runs_again_if_it_could_not_store_its_result_during_a_restart(make_shop, broker):
    no_retries = {"retry_policy": {"max_retries": 0}}
    shop = make_shop(coord_redeliver_after=False, result_backend=broker.url, result_backend_transport_options=no_retries)
    shop.start_worker("-c", "3")
    gate = shop.gate()
    for task in ("late", "singleton"):
        shop.app.send_task(task, (task, gate), task_id=task).forget()
    wait_for(shop, "start", "late", "singleton")
    broker.stop()
    until(lambda: logged(shop, "Cannot connect"), "the worker has closed its channel")
    shop.open_gate(gate)
    until(lambda: len(logged(shop, "Exception raised outside body")) == 2, "the results are lost")
    broker.start()
    until(lambda: all(shop.app.backend.get_state(task) == "SUCCESS" for task in ("late", "singleton")), "both tasks succeed")


def start_tasks_that_publish(shop, gate):
    """Return the names of the calls that they publish when the gate opens."""
    for task in ("retried", "retried_singleton"):
        send(shop, task, task, gate)
    for task in ("late", "singleton"):
        send(shop, task, task, gate, chain=[shop.app.signature("late", (f"{task}-next",), immutable=True)])
    until(lambda: len(names(shop, "start")) == 4, "the tasks run")
    return [f"{name}-next" for name in names(shop, "start")]


@pytest.mark.slow
def test_guarded_tasks_run_once_if_kombu_restores_them_while_they_run(make_shop, broker):
    shop = make_shop(coord_redeliver_after=False)
    shop.start_worker("-c", "3")
    gate = shop.gate()
    for task in ("limited_late", "singleton"):
        send(shop, task, task, gate)
    wait_for(shop, "start", "limited_late", "singleton")
    # Another worker gets the copies.
    shop.app.control.cancel_consumer(shop.app.conf.task_default_queue, reply=True, limit=1, timeout=60)
    shop.start_worker("-c", "1")
    broker.client.client_kill_filter(_type="pubsub")
    until(lambda: logged(shop, "delivered it twice") and shop.waiting(), "the copies wait")
    shop.open_gate(gate)
    wait_for(shop, "end", "limited_late", "singleton")
    until(lambda: shop.waiting() == 0, "no copy waits")
    broker.wait_empty()
    assert sorted(names(shop, "start")) == ["limited_late", "singleton"]


@pytest.mark.slow
@pytest.mark.parametrize("is_safe", [False, True])
@pytest.mark.parametrize(("task", "runs"), [("late", 1), ("requeued", 2)])
@pytest.mark.parametrize(("until_logged", "visibility_s"), [("has failed, trying again", 3600), ("Couldn't", 40)])
def test_worker_continues_after_redis_was_frozen_for_longer_than_its_timeout(
    make_shop, broker, is_safe, task, runs, until_logged, visibility_s
):
    """If the last attempt has failed, too, a requeued message waits for its visibility timeout."""
    transport = {"socket_timeout": 5, "unacked_restore_interval": visibility_s / 2, "health_check_interval": 3600}
    shop = make_shop(transport=transport, visibility_s=visibility_s, worker_prefetch_multiplier=1, coord_safe_redis=is_safe)
    shop.start_worker("-c", "1")
    gate = shop.gate()
    send(shop, task, "first", gate)
    wait_for(shop, "start", "first")
    broker.freeze()
    shop.open_gate(gate)
    until(lambda: logged(shop, until_logged), "the request times out")
    broker.thaw()
    send(shop, "late", "next")
    wait_for(shop, "end", "next")
    until(lambda: names(shop, "end").count("first") == runs, "a requeued task runs again", timeout_s=150)
    if until_logged == "has failed, trying again":
        broker.wait_empty()
