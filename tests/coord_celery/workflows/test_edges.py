"""Ordinary programs whose workflows must behave as their canvases do without the lock."""

import pytest
from billiard.einfo import ExceptionInfo
from celery import chain, chord, group, signals
from celery.exceptions import ChordError, TimeLimitExceeded, WorkerLostError
from celery.worker import state
from celery.worker.control import Panel
from coord_celery.adapter.revoking import wrap_received_commands
from coord_celery.cluster.revoked import record_received
from coord_celery.workflows import pending

from tests.coord_celery.queued import worker_request
from tests.coord_celery.workflows.examples import assert_all_under_one_lock, left_s, nightly


def take_from(bench, queue):
    with bench.app.connection_for_read() as connection:
        source = connection.SimpleQueue(queue)
        while source.qsize():
            bench.messages.append(source.get_nowait())
            bench.messages[-1].ack()
    return bench.messages


@pytest.mark.parametrize("kind", ["task", "chord"])
def test_keyword_arguments_go_to_the_first_tasks_and_do_not_change_the_lock(bench, kind):
    step = bench.step
    nightly(step("a") if kind == "task" else chord([step("a"), step("b") | step("c")], step("d"))).delay(name="given")
    bench.work()
    assert sorted(bench.names()) == (["given"] if kind == "task" else ["c", "d", "given", "given"])
    assert_all_under_one_lock(bench)


def test_events_and_logs_do_not_show_the_arguments_of_steps(bench):
    nightly(bench.step("secret").set(kwargsrepr="hidden")).delay()
    assert "secret" not in str(bench.fetch()[0].headers)


def test_results_of_nested_groups_keep_their_order(bench):
    result = nightly(group(group(bench.step("a"), bench.step("b")), bench.step("c"))).delay()
    bench.work()
    assert result.get(timeout=60) == ["a", "b", "c"]


def test_workflow_that_ends_with_a_group_needs_no_worker_for_the_default_queue(bench):
    result = nightly(group(bench.step(name).set(queue="etl") for name in "ab")).apply_async(queue="etl")
    while take_from(bench, "etl"):
        bench.deliver(bench.messages.pop(0))
    assert (bench.fetch(), result.get(timeout=60)) == ([], ["a", "b"])
    assert_all_under_one_lock(bench)


@pytest.mark.parametrize("kind", ["map", "chunks"])
def test_maps_and_chunks_follow_the_route_of_their_task(app, bench, kind):
    app.conf.task_routes = {"plain": {"queue": (queue := f"{app.conf.task_default_queue}-routed")}}
    app.amqp.flush_routes()
    app.amqp.router = app.amqp.Router()
    task = bench.tasks["plain"]
    nightly(task.map([1]) if kind == "map" else task.chunks([(1,)], 1)).delay()
    bench.handle()
    assert [message.headers["task"] for message in take_from(bench, queue)] == ["celery.map" if kind == "map" else "celery.starmap"]


def test_tasks_of_a_workflow_send_their_results_to_the_callers_reply_queue(bench):
    """With `rpc://`, a result goes to the queue that its message names."""
    nightly(bench.step("a") | bench.step("b")).apply_async(reply_to="caller")
    assert [bench.handle().properties["reply_to"] for _ in range(3)] == ["caller"] * 3


def test_group_whose_result_is_ignored_is_not_polled(app, polling, request):
    """Its members store no results, so Celery would poll for ever."""
    app.conf.task_ignore_result = True
    bench = request.getfixturevalue("bench")
    nightly(group(bench.step("a"), bench.step("b"))).delay()
    assert [bench.handle().headers["task"] for _ in range(3)] == ["coord.workflow", "plain", "plain"]
    assert bench.fetch() == []
    assert_all_under_one_lock(bench)


def test_replace_leaves_no_workflow_stamp_on_a_signature_that_is_reused(app, bench):
    cleanup = bench.step("cleanup").set(immutable=True)

    @app.task(bind=True, shared=False)
    def decide(self):
        return self.replace(bench.step("a", fails=True).on_error(cleanup))

    for call in (nightly(decide.s()), nightly(decide.s()), cleanup):
        call.delay()
        bench.work()
    assert [(each.name, each.token) for each in bench.ran] == [(each.name, each.held) for each in bench.ran]
    assert bench.names() == ["a", "cleanup", "a", "cleanup", "cleanup"]


def test_replacement_that_a_hook_publishes_later_runs_under_the_workflows_lock(app, bench):
    kept = []

    @app.task(bind=True, shared=False, on_replace=lambda _, sig: kept.append(sig), after_return=lambda *_: kept[0].delay())
    def decide(self):
        return self.replace(bench.step("a"))

    nightly(decide.s()).delay()
    bench.work()
    assert_all_under_one_lock(bench)


def test_chord_gives_its_result_to_an_outer_chord(bench):
    step = bench.step
    result = chord([nightly(chord([step("a")], step("b") | step("c"))), step("d")], step("e")).delay()
    bench.work()
    assert result.get(timeout=60) == [[[[["a"], "b"], "c"], "d"], "e"]


def test_errback_of_a_chord_is_called_if_a_task_follows_the_workflow(bench):
    step = bench.step
    canvas = chord([step("a", fails=True), step("b")], step("c")).on_error(step("cleanup").set(immutable=True))
    chain(nightly(canvas), step("after")).delay()
    bench.work()
    assert bench.names() == ["a", "b", "cleanup"]


def test_callbacks_linked_to_the_chain_and_to_the_whole_workflow_each_run_once(bench):
    step = bench.step
    nightly((step("a") | step("b")).set(link=step("inside"))).apply_async(link=step("after"))
    bench.work()
    assert sorted((each.name, each.token is not None) for each in bench.ran) == [("a", 1), ("after", 0), ("b", 1), ("inside", 1)]


def test_callback_runs_after_the_whole_body_of_the_last_chord(bench):
    step = bench.step
    nightly(chord([step("a"), step("b")], step("c") | step("d"))).apply_async(link=step("after"))
    bench.work()
    assert bench.names() == ["a", "b", "c", "d", "after"]


@pytest.mark.parametrize("kind", ["group", "chord"])
def test_error_of_a_member_reaches_the_call_through_a_body_with_several_tasks(bench, kind):
    step = bench.step
    members = [step("c"), step("d")]
    body = group(members) if kind == "group" else chord(members, step("e"))
    result = nightly(chord([step("a", fails=True), step("b")], body)).delay()
    bench.work()
    assert (result.state, type(result.result)) == ("FAILURE", ChordError)


def test_chain_needs_no_result_backend(app, request):
    app.backend_cls = "disabled"
    bench = request.getfixturevalue("bench")
    nightly(bench.step("a") | bench.step("b")).delay()
    bench.work()
    assert bench.names() == ["a", "b"]
    assert_all_under_one_lock(bench)


def test_running_step_does_not_shorten_the_hold_for_a_step_with_a_countdown(bench):
    nightly(group(bench.step("a"), bench.step("b").set(countdown=5000)), hold=60).delay()
    bench.handle()
    bench.handle()
    assert left_s(bench) > 4000


def test_step_that_is_redelivered_after_its_time_limit_keeps_the_lock(app, bench, monkeypatch):
    task = bench.tasks["plain"]
    task.acks_late, task.acks_on_failure_or_timeout, task.acks_on_timeout = True, False, False
    nightly(bench.step("a")).delay()
    bench.handle()
    request = worker_request(task, bench.fetch()[0])
    signals.task_received.send(sender=None, request=request)
    with monkeypatch.context() as patch:
        patch.setattr(app.coord_link, "has_pool_processes", True)
        patch.setattr(pending.background, "put", lambda _, act: act())
        signals.task_failure.send(sender=task, task_id=request.id, exception=TimeLimitExceeded(1))
    bench.work()
    assert bench.names() == ["a"]
    assert_all_under_one_lock(bench)


def test_terminate_finds_a_step_that_shares_its_id_with_the_workflow_task(app, bench):
    """Both have one id, and Celery forgets the id when one of them ends."""
    wrap_received_commands(record_received)
    result, terminated = nightly(bench.step("a")).delay(), []
    starter = worker_request(app.tasks["coord.workflow"], bench.handle())
    step = worker_request(bench.tasks["plain"], bench.fetch()[0])
    step.__class__ = type("Request", (type(step),), {"terminate": lambda *_, **__: terminated.append(step.id)})
    worker = type("State", (), {"app": app, "consumer": type("Consumer", (), {"pool": None})})
    try:
        state.task_accepted(starter), state.task_accepted(step), state.task_ready(starter)
        Panel.data["revoke"](worker, task_id=result.id, terminate=True)
    finally:
        state.task_ready(step), state.revoked.discard(result.id)
    assert terminated == [result.id]


def test_retry_of_a_killed_step_ends_the_run_in_a_worker_without_an_event_loop(app, bench, monkeypatch):
    """With a broker such as a database, a thread of the pool publishes the retry."""
    task = bench.tasks["plain"]
    task.retry_on_worker_lost, task.default_retry_delay = True, 0
    result = nightly(bench.step("a")).delay()
    bench.handle()
    monkeypatch.setattr(app.coord_link, "has_pool_processes", True)
    try:
        raise WorkerLostError
    except WorkerLostError:
        worker_request(task, bench.fetch().pop()).on_failure(ExceptionInfo())
    bench.work()
    assert (result.get(timeout=60), bench.token()) == ("a", None)
