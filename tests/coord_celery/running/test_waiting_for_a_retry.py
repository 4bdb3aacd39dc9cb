"""A message that goes back to the broker until another task has been retried does not hold up that retry."""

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
