"""A message that meets a retry neither holds it up, nor takes its result away."""

from tests.coord_celery.queued import dispatch, lock_of, parked, run, run_next, take


def test_joined_task_gives_up_its_turn_while_it_waits_for_a_retry(app, declare, ran):
    sync = declare(scope="running", on_conflict="join")
    with lock_of(sync, "a", label="first"):
        joined = sync.delay("a", "joined")
        run_next(sync)
        app.backend.mark_as_retry("first", OSError())
    dispatch(app)
    run_next(sync)
    sent_back = take(sync)
    assert (joined.state, parked(app)) == ("WAITING", 0)
    sync.apply_async(("a", "retry"), task_id="first", retries=1)
    run_next(sync)
    run(sync, sent_back)
    assert (ran, joined.get(timeout=60)) == (["retry"], "retry")


def test_redelivered_first_attempt_is_not_skipped_for_its_own_retry(app, declare):
    sync = declare(scope="running", max_waiting=1, acks_late=True)
    with lock_of(sync, "a"):
        result = sync.delay("a", "first")
        first_attempt = take(sync)
        sync.apply_async(("a", "retry"), task_id=result.id, retries=1)
        run_next(sync)
        run(sync, first_attempt, redelivered=True)
        assert (result.state, parked(app)) == ("WAITING", 2)
