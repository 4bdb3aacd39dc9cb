"""The checkers accept valid histories and report invalid ones.  These histories are written out, one line for each event."""

from dataclasses import replace

import pytest

from tests.coord_celery.generated.duplicates import check_duplicates
from tests.coord_celery.generated.generator import SEEDS_PER_SETUP, SETUPS, generate
from tests.coord_celery.generated.history import PARTS, History, Line, Log, Result
from tests.coord_celery.generated.limits import check_limits
from tests.coord_celery.generated.locked import check_locked
from tests.coord_celery.generated.order import check_order
from tests.coord_celery.generated.plain import check_plain
from tests.coord_celery.generated.player import Player
from tests.coord_celery.generated.revoked import check_revoked
from tests.coord_celery.generated.scenario import (
    FUNCTION_REQUEUES_MAX,
    SCHEDULED_COUNTDOWN_S,
    Call,
    LimitSpec,
    Scenario,
    Setup,
    TaskSpec,
    value_of,
)
from tests.coord_celery.generated.served import CONFLICT, FAILED, SKIPPED, check_served
from tests.coord_celery.generated.waiting import DELIVERIES_MAX, check_waiting

REVOKED = Result("REVOKED")


def line(event, call, detail=None, **facts):
    return Line(0, event, call, detail=detail, **{"task_id": f"id{call}", **facts})


def sent(call, **facts):
    return [line(event, call, **facts) for event in ("made", "sent", "returned", "received")]


def duplicate(call, of):
    return [line("made", call), line("returned", call, task_id=f"id{of}")]


def revoke(call):
    return [line("revoking", call), line("revoke", call)]


def delivery(call, *events, name="", **facts):
    """Return the lines of a delivery.  An event can be followed by its detail."""
    pairs = [(*event.split(" ", 1), None)[:2] for event in events]
    facts = {"delivery": f"delivery{call}{name}", **facts}
    return [line(event, call, detail, **{"is_locked": event in (*PARTS, "left") or None, **facts}) for event, detail in pairs]


def start(call, **facts):
    return delivery(call, "prerun", "before_start", "left before_start returns", "body", **facts)


def hooks(call, **facts):
    return delivery(call, "left body returns", "stored SUCCESS", "on_success", **facts)


def end(call, **facts):
    return delivery(call, "left on_success returns", "after_return", "left after_return returns", "postrun SUCCESS", **facts)


def finish(call, **facts):
    return hooks(call, **facts) + end(call, **facts)


def run(call, **facts):
    return start(call, **facts) + finish(call, **facts)


def no_run(call, *events, **facts):
    return delivery(call, "prerun", *events, "postrun IGNORED", name="-no-run", **facts)


def waits(call, times=1):
    return [each for time in range(times) for each in delivery(call, "prerun", "stored WAITING", "postrun IGNORED", name=time)]


def pause(key=None, seconds=3600):
    return [line(event, None, ["crm", key, seconds]) for event in ("pausing", "paused")]


def success(call):
    return Result("SUCCESS", value_of(call))


def history(lines, results=(), calls=(), kind="singleton", limits=(), line_s=1, own_results=(), **options):
    """Return a history in which each line takes `line_s` seconds.  `calls` are those that differ from the default."""
    given = {call.number: call for call in calls}
    numbers = range(max(each.call or 0 for each in lines) + 1)
    scenario = Scenario(
        0, Setup("written"), TaskSpec(kind, options, limits=limits), tuple(given.get(each, Call(each)) for each in numbers)
    )
    lines = [each._replace(position=place, at=place * line_s) for place, each in enumerate(lines)]
    return History(scenario, lines, dict(enumerate(results)), now=len(lines) * line_s, own_results=dict(own_results))


def violations(checker, *arguments, **options):
    return "; ".join(checker(history(*arguments, **options)))


def test_checker_reports_a_stored_result_that_differs_from_the_return_value():
    assert violations(check_served, sent(0) + run(0), [success(0)]) == ""
    assert "but its result is ('SUCCESS', None)" in violations(check_served, sent(0) + run(0), [SKIPPED])
    assert "STARTED for ever" in violations(check_served, sent(0) + run(0), [Result("STARTED")])


def test_skipped_call_may_run_later_only_if_its_worker_was_killed():
    skipped, restart = no_run(0, "stored SUCCESS", "success"), [line("disaster", 0), line("restart", 0)]

    def served(lines):
        found = history(sent(0) + lines + run(0), [SKIPPED])
        scenario = replace(found.scenario, setup=Setup("written", disaster="kill"))
        return "".join(check_served(History(scenario, found.lines, found.results, found.now)))

    assert not served(skipped + restart)
    assert "but its result is ('SUCCESS', None)" in served(restart + skipped)


def test_call_that_waits_for_ever_is_reported():
    assert "WAITING for ever" in violations(check_served, sent(0) + no_run(0), [Result("WAITING")])


def test_checker_reports_a_call_dropped_as_duplicate_of_a_revoked_task():
    assert violations(check_served, sent(0) + duplicate(1, 0) + revoke(0), [REVOKED, REVOKED]) == ""
    assert "call 1 was given up" in violations(check_served, sent(0) + revoke(0) + duplicate(1, 0), [REVOKED, REVOKED])


def test_checker_allows_a_duplicate_of_a_revoked_task_that_runs_anyway():
    assert violations(check_served, sent(0) + start(0) + revoke(0) + duplicate(1, 0) + finish(0), [success(0)] * 2) == ""


@pytest.mark.parametrize(("expires", "is_wrong"), [(1, True), (2.5, False)])
def test_checker_reports_a_call_dropped_as_duplicate_of_an_expired_task(expires, is_wrong):
    found = violations(check_served, sent(0) + duplicate(1, 0), [REVOKED, REVOKED], [Call(0, expires=expires)])
    assert bool(found) == is_wrong


def test_checker_reports_a_call_dropped_as_duplicate_of_a_finished_task():
    assert "call 1 was given up" in violations(
        check_served, sent(0) + start(0) + hooks(0) + duplicate(1, 0) + end(0), [success(0)] * 2
    )


def test_checker_reports_a_call_dropped_as_duplicate_of_a_rolled_back_call():
    assert "call 1 was given up" in "".join(check_served(history(duplicate(1, 0))))


def test_checker_reports_a_call_dropped_during_a_run_with_rerun_if_dirty():
    lines = sent(0) + start(0) + duplicate(1, 0) + finish(0)
    assert violations(check_served, lines, [success(0)] * 2) == ""
    assert "call 1 was given up" in violations(check_served, lines, [success(0)] * 2, rerun_if_dirty=True)


BEHIND_WAITING = sent(0) + start(0) + sent(1) + no_run(1) + sent(2) + no_run(2)


def test_call_behind_a_waiting_task_must_get_its_result():
    def found(result, **more):
        return violations(check_served, BEHIND_WAITING + finish(0) + run(1), [success(0), success(1), result], **more)

    assert found(success(1)) == ""
    assert "call 2 has not run" in found(success(0))
    assert "call 2 was skipped" in found(SKIPPED)
    assert found(SKIPPED, max_waiting=1) == found(SKIPPED, calls=[Call(2, ignores_result=True)]) == ""
    assert "call 2 has not run" in found(success(1), calls=[Call(1, ignores_result=True)])


@pytest.mark.parametrize("result", [SKIPPED, success(1)])
def test_step_of_a_canvas_must_run_behind_a_waiting_task(result):
    lines = BEHIND_WAITING + finish(0) + run(1)
    assert "call 2" in violations(check_served, lines, [success(0), success(1), result], [Call(2, how="canvas")])


def test_call_behind_a_revoked_task_must_run():
    lines = BEHIND_WAITING + revoke(1) + finish(0)
    assert violations(check_served, lines + run(2), [success(0), REVOKED, success(2)]) == ""
    assert "call 2 has not run" in violations(check_served, lines, [success(0), REVOKED, REVOKED])
    assert "call 2 was skipped" in violations(check_served, lines + run(2, task_id="new"), [success(0), REVOKED, SKIPPED])


def test_checker_reports_a_dropped_call_that_no_later_run_covers():
    lines, calls = BEHIND_WAITING + revoke(1) + finish(0), [Call(2, ignores_result=True)]
    results = [success(0), REVOKED, SKIPPED]
    assert "call 2 was skipped" in violations(check_served, lines, results, calls)
    assert violations(check_served, lines + run(2, task_id="new"), results, calls) == ""
    retried = start(2, task_id="new") + delivery(2, "left body retries", "postrun RETRY", task_id="new")
    assert violations(check_served, lines + retried + run(2, task_id="new", name="-retry", retries=1), results, calls) == ""


@pytest.mark.parametrize(
    "call",
    [Call(0, inner=1), Call(0, ignores_result=True), Call(0, how="eager", in_worker="direct")],
    ids=["its-caller", "stores-no-result", "direct"],
)
def test_checker_reports_a_duplicate_of_a_run_that_does_not_serve_it(call):
    lines = sent(0) + start(0) + duplicate(1, 0) + finish(0)
    assert "was given up" in violations(check_served, lines, [success(0)] * 2, [call])
    assert violations(check_duplicates, sent(0) + start(0) + sent(1) + finish(0), calls=[call]) == ""


def test_run_is_no_conflict_for_its_own_call():
    lines = sent(0) + start(0) + sent(1) + no_run(1) + finish(0)
    assert "call 1 was skipped" in violations(check_served, lines, [success(0), SKIPPED], [Call(0, inner=1)], on_conflict="skip")


def test_calls_that_are_due_far_apart_are_no_duplicates():
    later = [Call(number, countdown=SCHEDULED_COUNTDOWN_S) for number in (0, 1)]
    assert violations(check_served, sent(0) + sent(1) + run(0), [success(0)], later[1:]) == ""
    assert "call 1 was given up" in violations(check_served, sent(0) + duplicate(1, 0) + run(0), [success(0)] * 2, later[1:])
    assert "call 1 was given up" in violations(check_served, sent(0) + duplicate(1, 0), calls=later[:1])


def test_duplicate_with_an_id_of_its_own_must_have_a_result_under_that_id():
    def found(lines, result):
        return violations(check_served, sent(0) + lines + run(0), [success(0)] * 2, own_results={1: result})

    joins = [line("made", 1), line("sent", 1), line("returned", 1, task_id="id0"), *no_run(1)]
    assert found(joins, success(0)) == ""
    assert "PENDING for ever" in found(joins, Result("PENDING"))
    assert "call 1 was skipped" in found(joins, SKIPPED)
    assert "under its own id" in found(duplicate(1, 0), Result("PENDING"))


def test_call_fails_for_its_function_only_after_all_requeues():
    def found(errors, call):
        lines = sent(0) + [line("function_error", 0)] * errors + no_run(0, "failure Failure")
        return violations(check_served, lines, [FAILED], [call])

    assert found(FUNCTION_REQUEUES_MAX + 1, Call(0, broken="function")) == ""
    assert "has failed after only" in found(FUNCTION_REQUEUES_MAX, Call(0, broken="function"))
    assert "was requeued 9 times" in found(FUNCTION_REQUEUES_MAX + 2, Call(0, broken="function"))
    assert "has not run" in found(1, Call(0, function_errors=1))


@pytest.mark.parametrize(("on_conflict", "result"), [("skip", SKIPPED), ("fail", CONFLICT), ("join", success(0))])
def test_conflict_is_valid_only_if_another_task_held_the_lock(on_conflict, result):
    during, after = sent(0) + start(0) + sent(1) + no_run(1) + finish(0), sent(0) + run(0) + sent(1) + no_run(1)
    assert violations(check_served, during, [success(0), result], on_conflict=on_conflict) == ""
    assert "call 1" in violations(check_served, after, [success(0), result], on_conflict=on_conflict)
    assert "call 1" in violations(check_served, during, [success(0), result], scope="running")


def test_checker_allows_the_result_of_an_ended_run_only_with_a_cooldown():
    lines = sent(0) + run(0) + sent(1) + no_run(1)
    assert violations(check_served, lines, [success(0)] * 2, on_conflict="join", cooldown=1) == ""


def test_checker_reports_a_chained_task_skipped_because_of_its_predecessor():
    lines = [*sent(0), line("made", 1), line("returned", 1), *start(0), *hooks(0), line("sent", 1), *no_run(1), *end(0)]
    calls = [Call(0, how="canvas"), Call(1, how="canvas", after=(0,))]
    assert "call 1 was skipped" in violations(check_served, lines, [success(0), SKIPPED], calls, on_conflict="skip")


def test_calls_with_the_same_id_must_each_run():
    lines, calls = sent(0) + run(0) + sent(1) + no_run(1), [Call(0, id_label="same"), Call(1, id_label="same")]
    assert "call 1 has not run" in violations(check_served, lines, [success(0)] * 2, calls, scope="running")
    assert violations(check_served, lines + run(1), [success(0)] * 2, calls, scope="running") == ""


def test_checker_reports_a_retry_that_never_runs():
    lines = sent(0) + start(0) + delivery(0, "left body retries", "on_retry", "postrun RETRY")
    assert "RETRY for ever" in violations(check_served, lines, [Result("RETRY")])
    assert violations(check_served, lines + run(0, name="-retry", retries=1), [success(0)]) == ""


def test_only_a_newer_call_replaces_a_task():
    both = sent(0) + sent(1)
    assert violations(check_served, both + no_run(0) + run(1), [SKIPPED, success(1)], on_duplicate="replace") == ""
    assert "call 1 was skipped" in violations(
        check_served, both + run(0) + no_run(1), [success(0), SKIPPED], on_duplicate="replace"
    )
    assert "call 0 has run after the newer call 1" in violations(check_order, both + run(1) + run(0), on_duplicate="replace")


@pytest.mark.parametrize("how", ["send_task", "apply_async"])
def test_older_call_replaces_only_the_retry_of_a_call_that_has_replaced_nothing(how):
    attempt = [*start(1), line("sent", 1, retries=1), *delivery(1, "left body retries", "on_retry", "postrun RETRY")]
    lines = sent(0) + sent(1) + attempt + run(0) + no_run(1, "stored SUCCESS", retries=1)
    found = violations(check_served, lines, [success(0), SKIPPED], [Call(1, how=how)], on_duplicate="replace")
    assert ("call 1 was skipped" in found) == (how == "apply_async")


def test_replaced_calls_do_not_starve():
    lines = sent(0) + sent(1) + no_run(0) + sent(2)
    assert violations(check_order, lines + run(1) + sent(3) + no_run(2), on_duplicate="replace") == ""
    assert "3 calls in a row" in violations(check_order, lines + no_run(1) + sent(3) + no_run(2), on_duplicate="replace")


def test_runs_of_one_key_do_not_overlap_even_in_their_hooks():
    lines = start(0) + hooks(0) + start(1) + end(0) + finish(1)
    assert violations(check_locked, run(0) + run(1)) == ""
    assert "call 1 has started during the run of call 0" in violations(check_locked, lines)
    assert violations(check_locked, lines, calls=[Call(1, key=1)]) == ""
    assert violations(check_locked, lines, kind="limited", limit=2) == ""
    assert violations(check_locked, lines, until="start") == ""


def test_checker_treats_a_killed_run_as_ended_at_its_last_log_line():
    assert violations(check_locked, start(0) + run(1)) == ""


def test_hook_without_the_lock_is_reported():
    assert "no lock in on_success, after_return" in violations(check_locked, start(0) + hooks(0) + end(0, is_locked=False))


def test_eager_call_of_a_task_with_only_rates_needs_no_lock():
    def found(call, limit):
        return violations(
            check_locked,
            start(0) + hooks(0) + delivery(0, "after_return", is_locked=False),
            calls=[call],
            kind="limited",
            limits=[limit],
        )

    assert found(Call(0, how="eager"), LimitSpec("crm", rate=1)) == ""
    assert "no lock" in found(Call(0, how="eager"), LimitSpec("crm", 2))
    assert "no lock" in found(Call(0), LimitSpec("crm", rate=1))


def test_checker_reports_hooks_and_states_of_a_message_that_did_not_run():
    assert violations(check_locked, no_run(0, "stored WAITING") + run(0)) == ""
    assert "has called before_start" in violations(check_locked, no_run(0, "before_start"))
    assert "has stored STARTED" in violations(check_locked, no_run(0, "stored STARTED"))
    assert "has stored WAITING over SUCCESS" in violations(check_locked, run(0) + no_run(0, "stored WAITING"))


def test_checker_reports_a_message_that_runs_twice():
    assert "has run 2 times" in violations(check_locked, run(0) + run(0, name="-copy"))


def test_calls_run_in_the_order_in_which_one_worker_has_received_them():
    assert violations(check_order, sent(0) + sent(1) + run(0) + run(1), scope="running") == ""
    assert "call 1 has overtaken call 0" in violations(check_order, sent(0) + sent(1) + run(1) + run(0), scope="running")
    assert violations(check_order, sent(0) + sent(1, pid=2) + run(1) + run(0), scope="running") == ""
    assert violations(check_order, sent(0) + sent(1) + run(1) + run(0), calls=[Call(0, countdown=1)], scope="running") == ""
    same = [Call(0, id_label="same"), Call(1, id_label="same")]
    assert violations(check_order, sent(0) + sent(1) + run(1) + run(0), calls=same, scope="running") == ""


def test_checker_reports_a_duplicate_that_is_sent_during_a_run():
    assert violations(check_duplicates, sent(0) + start(0) + duplicate(1, 0) + finish(0)) == ""
    assert "call 1 was sent during" in violations(check_duplicates, sent(0) + start(0) + sent(1) + finish(0))
    assert violations(check_duplicates, sent(0) + start(0) + sent(1) + finish(0), rerun_if_dirty=True) == ""
    too_late = [Call(1, countdown=2, expires=1)]
    assert violations(check_duplicates, sent(0) + start(0) + sent(1) + finish(0), calls=too_late) == ""
    assert violations(check_duplicates, sent(0) + start(0) + hooks(0) + sent(1) + end(0)) == ""


def test_weights_of_running_calls_must_fit_their_limit():
    lines, calls = start(0) + hooks(0) + start(1) + end(0) + finish(1), [Call(0, cost=2), Call(1, key=1, cost=2)]

    def found(lines, *numbers, **more):
        return violations(check_limits, lines, calls=calls, limits=[LimitSpec("crm", *numbers, **more)])

    assert "calls 0, 1 have used 4 permits of crm" in found(lines, 3, is_weighted=True)
    assert "calls 0, 1 have used 2 permits of crm" in found(lines, 1)
    assert found(lines, 4, is_weighted=True) == found(lines, 3) == found(lines, 1, per="tenant") == found(run(0) + run(1), 1) == ""


def test_every_period_has_at_most_the_burst_and_what_the_rate_adds():
    """From the `prerun` of a run to the first hook of the next one, there are 12 lines.  An idle time saves only the burst."""
    idle, calls = [line("made", 0)] * 500, [Call(2, key=1, cost=2)]
    lines = run(0) + idle + run(1) + run(2)

    def found(rate, burst=1, **more):
        return violations(check_limits, lines, calls=calls, limits=[LimitSpec("crm", None, rate, burst, **more)])

    assert "calls 1, 2 have used 2 starts of crm in 12.000 s" in found(1 / 13)
    assert "calls 1, 2 have used 3 starts" in found(1 / 13, 2, is_weighted=True)
    assert found(1 / 12) == found(1 / 13, 2) == found(1 / 13, per="tenant") == ""
    assert "of the task's own rate" in violations(check_limits, lines, kind="limited", rate_limit=1 / 13, burst=1)
    assert violations(check_limits, lines, calls=calls, kind="limited", rate_limit=1 / 13, burst=1) == ""


def test_runs_that_a_stall_has_brought_together_do_not_exceed_a_rate():
    lines = start(0)[:1] + [line("made", 1)] * 100 + run(0)[1:] + run(1)
    assert violations(check_limits, lines, limits=[LimitSpec("crm", rate=1 / 100)]) == ""


def test_only_a_run_that_may_have_had_its_grant_starts_during_a_pause():
    def found(lines):
        return violations(check_limits, lines, limits=[LimitSpec("crm", 1, per="tenant")])

    resume = [line("resuming", None, ["crm", None])]
    for lines in (pause(), pause("tenant0"), pause(seconds=4), pause("tenant0") + resume, resume + pause()):
        assert "call 0 has started during a pause of crm" in found(lines + run(0))
    for lines in (pause("tenant1"), pause(seconds=3), pause() + resume, pause()[:1]):
        assert found(lines + run(0)) == ""
    assert found(run(0)[:1] + pause() + run(0)[1:]) == ""


def test_only_a_full_limit_skips_a_call_of_another_key():
    lines, calls = sent(0) + start(0) + sent(1) + no_run(1) + finish(0), [Call(0, cost=2), Call(1, key=1)]

    def found(limit, kind="limited"):
        option = "on_full" if kind == "limited" else "on_conflict"
        return violations(check_served, lines, [success(0), SKIPPED], calls, kind, [limit], **{option: "skip"})

    assert found(LimitSpec("crm", 1)) == found(LimitSpec("crm", 2, is_weighted=True)) == ""
    for limit in (LimitSpec("crm", 2), LimitSpec("crm", 1, per="tenant"), LimitSpec("crm", rate=0.001)):
        assert "call 1 was skipped" in found(limit)
    assert "call 1 was skipped" in found(LimitSpec("crm", 1), "singleton")


def test_task_waits_in_the_cluster_as_waiting():
    assert violations(check_waiting, sent(0) + waits(0) + run(0)) == violations(check_waiting, sent(0) + no_run(0)) == ""
    assert "has waited, but not as WAITING" in violations(check_waiting, sent(0) + no_run(0) + run(0))
    sent_back = [*sent(0), *waits(0), line("delayed", 0), *run(0)]
    assert "has waited in the broker" in violations(check_waiting, sent_back)
    assert violations(check_waiting, sent_back, calls=[Call(0, countdown=1)]) == ""


def test_task_is_delivered_only_a_few_times_unless_its_turns_are_late():
    often = sent(0) + waits(0, DELIVERIES_MAX) + run(0)
    assert f"was delivered {DELIVERIES_MAX + 1} times" in violations(check_waiting, often, line_s=0.01)
    assert violations(check_waiting, sent(0) + waits(0, DELIVERIES_MAX - 1) + run(0), line_s=0.01) == ""
    assert violations(check_waiting, pause() + often, line_s=0.01) == violations(check_waiting, often, line_s=1) == ""


def test_guarded_task_is_compared_with_a_plain_task():
    plain = history(sent(0) + run(0), [success(0)])
    assert list(check_plain(plain, plain)) == []
    assert "its result" in "".join(check_plain(replace(plain, results={0: SKIPPED}), plain))
    without_hook = [each for each in sent(0) + run(0) if each.event != "after_return"]
    assert "its runs" in "".join(check_plain(history(without_hook, [success(0)]), plain))
    assert "its runs" in "".join(check_plain(history(sent(0) + no_run(0) + run(0), [success(0)]), plain))


def test_only_a_later_call_of_a_key_may_be_waiting_for_a_moment_without_a_conflict():
    def found(waiting):
        runs = [[*run(call)[:1], *delivery(call, "stored WAITING") * (call == waiting), *run(call)[1:]] for call in (0, 1)]
        return "".join(check_plain(history(runs[0] + runs[1]), history(run(0) + run(1))))

    assert "call 0 differs in its runs" in found(0)
    assert found(1) == ""


def test_log_leaves_out_a_line_that_is_being_written(tmp_path):
    log = Log(tmp_path / "log")
    log.write("made", 0)
    with log.path.open("a", buffering=1) as file:
        print('{"event": "sent",', end="", file=file, flush=True)
        assert [each.event for each in log.read()] == ["made"]
        print('"call": 0}', file=file)
    assert [(each.position, each.event) for each in log.read()] == [(0, "made"), (1, "sent")]


def test_generated_scenarios_are_repeatable_and_cover_every_action():
    seeds = [setup * SEEDS_PER_SETUP + number for setup in range(len(SETUPS)) for number in range(40)]
    scenarios = [generate(seed) for seed in seeds]
    assert scenarios == [generate(seed) for seed in seeds]
    steps = {name for name in vars(Player) if not name.startswith("_")} - {"play", "close", "lines", "history"}
    assert {step.action for scenario in scenarios for step in scenario.steps} == steps


def test_checker_reports_a_revoked_call_that_runs_on_the_next_worker():
    restart = [line("restart", None)]
    assert "has run on the next worker" in violations(check_revoked, sent(0) + revoke(0) + restart + run(0))
    assert not violations(check_revoked, sent(0) + revoke(0) + restart + no_run(0))
    assert not violations(check_revoked, sent(0) + restart + revoke(0) + run(0)), "the command may have come too late"


def test_checker_reports_a_replaced_call_that_runs_on_the_next_worker():
    before = sent(0) + sent(1) + run(1) + [line("restart", None)]
    assert "after the newer call 1" in violations(check_order, before + run(0), on_duplicate="replace")
    assert not violations(check_order, before + no_run(0), on_duplicate="replace")
