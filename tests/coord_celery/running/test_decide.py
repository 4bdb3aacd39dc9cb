"""What happens to a message that cannot start, as a table.  No cluster, no broker and no worker."""

import itertools
from dataclasses import replace

import pytest
from coord_celery import CoordUnavailable, Limit, LimitedOptions, SingletonConflict, SingletonOptions
from coord_celery.definition.needs import Use, demand_of
from coord_celery.running.decide import Action, Blocker, BlockerKind, Message, Outcome, decide, requeue, when_queue_is_full

CRM = Limit("crm", limit=5)
NEW = Message("me", "k", now=1000.0)
RETRY = replace(NEW, is_retry=True, may_be_copy=False)
BACK = replace(NEW, has_waited=True)
PACED = replace(NEW, has_rate=True)

HELD = Blocker("full", "/lock", BlockerKind.KEY, "other")
ITSELF, ENDING, TURN = replace(HELD, holder="me"), replace(HELD, is_ending=True), Blocker("parked", "/lock", BlockerKind.KEY)
FOREIGN = replace(HELD, holder=None, is_foreign=True)
FULL, SHARED = Blocker("full", "/permits", BlockerKind.OWN_PERMITS, "other"), Blocker("full", "/crm", BlockerKind.SHARED, "other")
RATE, PAUSE = Blocker("rate", "/rate", BlockerKind.SHARED), Blocker("paused", "/crm", BlockerKind.SHARED)


def singleton(**options):
    return SingletonOptions(**options)


def limited(**options):
    return LimitedOptions(**{"limit": 2} | options)


#: The last column has the number of tasks that may wait already.
TABLE = {
    "a duplicate waits alone": (singleton(), NEW, HELD, Action.WAIT, 1),
    "any number wait with scope running": (singleton(scope="running"), NEW, HELD, Action.WAIT, None),
    "skip": (singleton(on_conflict="skip"), NEW, HELD, Action.RETURN, None),
    "fail": (singleton(on_conflict="fail"), NEW, HELD, Action.FAIL, None),
    "join": (singleton(on_conflict="join"), NEW, HELD, Action.JOIN, None),
    "a call that was told to join does": (singleton(), replace(NEW, joins="other"), HELD, Action.JOIN, None),
    "a retry always waits": (singleton(), RETRY, HELD, Action.WAIT, None),
    "a retry waits for its last attempt": (singleton(on_conflict="skip"), RETRY, ITSELF, Action.WAIT, None),
    "a resent task always waits": (singleton(), replace(NEW, is_resent=True), HELD, Action.WAIT, None),
    "a copy waits for its original": (singleton(on_conflict="fail"), NEW, ITSELF, Action.WAIT_FOR_LOCK, None),
    "a copy without a lock does, too": (
        limited(limits=[CRM]),
        NEW,
        Blocker("copy", "/m", BlockerKind.SHARED),
        Action.WAIT_FOR_LOCK,
        None,
    ),
    "a copy that finds a permit goes back": (
        limited(),
        NEW,
        Blocker("copy", "/permits", BlockerKind.OWN_PERMITS, "me"),
        Action.REQUEUE,
        None,
    ),
    "an ending holder is no conflict": (singleton(on_conflict="skip"), NEW, ENDING, Action.WAIT, 1),
    "nor for a step of a chain": (singleton(on_conflict="skip"), replace(NEW, has_parent=True), ENDING, Action.WAIT, None),
    "nor for a join": (singleton(on_conflict="join"), NEW, ENDING, Action.WAIT, None),
    "another project's holder is none": (singleton(on_conflict="skip"), NEW, FOREIGN, Action.WAIT, 1),
    "its tasks may be those that wait": (singleton(), NEW, replace(FOREIGN, shares_queue=True), Action.WAIT, None),
    "a turn is no conflict": (singleton(on_conflict="fail"), NEW, TURN, Action.WAIT, None),
    "a retry that has waited is not skipped": (
        singleton(on_conflict="skip"),
        replace(RETRY, has_waited=True),
        HELD,
        Action.WAIT,
        None,
    ),
    "a stand-in joins": (singleton(on_conflict="skip"), replace(NEW, is_stand_in=True), HELD, Action.JOIN, None),
    "a stand-in takes no place": (singleton(), replace(NEW, is_stand_in=True), TURN, Action.REQUEUE, None),
    "a full limit": (limited(max_waiting=3), NEW, FULL, Action.WAIT, 3),
    "a full shared limit": (limited(limits=[CRM], max_waiting=3), NEW, SHARED, Action.WAIT, 3),
    "on_full": (limited(on_full="skip"), NEW, FULL, Action.RETURN, None),
    "on_full at a shared limit": (limited(limits=[CRM], on_full="fail"), NEW, SHARED, Action.FAIL, None),
    "a task that has waited goes on waiting": (limited(on_full="skip"), BACK, FULL, Action.WAIT, None),
    "a step needs its workflow's lock": (limited(limits=[CRM]), replace(NEW, workflow="/crm"), SHARED, Action.FAIL, None),
}

ALL_OPTIONS = [
    *(singleton(on_conflict=how, limits=[CRM]) for how in ("wait", "join", "skip", "fail")),
    *(limited(on_full=how, limits=limits) for how in ("skip", "fail") for limits in ([], [CRM])),
    *(limited(max_waiting=1, limits=limits) for limits in ([], [CRM])),
]


@pytest.mark.parametrize("case", TABLE)
def test_outcome(case):
    options, message, blocker, action, waiting_max = TABLE[case]
    outcome = decide(options, message, blocker)
    assert (outcome.action, outcome.waiting_max) == (action, waiting_max)


def test_rates_and_pauses_never_skip_a_call():
    behind = [replace(RATE, reason="parked"), Blocker("parked", "/permits", BlockerKind.OWN_PERMITS)]
    for options, (message, blocker) in itertools.product(ALL_OPTIONS, [(PACED, RATE), (NEW, PAUSE), *((PACED, b) for b in behind)]):
        outcome = decide(options, message, blocker)
        assert (outcome.action, outcome.waiting_max) == (Action.WAIT, None), (options, blocker)


def test_singletons_always_wait_for_shared_limits():
    for options in ALL_OPTIONS[:4]:
        outcome = decide(options, NEW, SHARED)
        assert (outcome.action, outcome.waiting_max) == (Action.WAIT, None), options


@pytest.mark.parametrize("blocker", [HELD, TURN, FULL, SHARED, RATE, PAUSE])
def test_wait_timeout_counts_for_every_kind_of_wait_and_for_all_together(blocker):
    options = singleton(wait_timeout=60)
    first = decide(options, NEW, blocker)
    assert (first.timeout, first.deadline) == (60, 1060)
    assert decide(options, replace(BACK, now=1050, deadline=1060), blocker).timeout == 10
    assert isinstance(decide(options, replace(BACK, now=1060, deadline=1060), blocker).error, SingletonConflict)


@pytest.mark.parametrize(("how", "action"), [("wait", Action.RETURN), ("skip", Action.RETURN), ("fail", Action.FAIL)])
def test_task_that_finds_the_queue_full_is_skipped_or_fails(how, action):
    options = singleton(on_conflict=how)
    assert when_queue_is_full(options, "k", decide(options, NEW, ENDING)).action is action


def test_only_an_outage_fails_a_task_with_on_unavailable():
    options = singleton(on_unavailable=("raise", "fail"))
    assert [requeue(options, error("k")).action for error in (CoordUnavailable, SingletonConflict)] == [Action.FAIL, Action.REQUEUE]


# --- needs and queues ------------------------------------------------------------------------------------------------------------

TEAM, REPOSITORY = Limit("team", limit=50, key="{team}"), Limit("repository", limit=1, key="{repo}")


def demand(*uses, name="task", route="celery", key="*", options=None):
    options = options or LimitedOptions(limits=[use.limit for use in uses])
    return demand_of(options, name, key, getattr(options, "limit", None), uses, route, rate=options.rules.rate_of(((), {})))


def test_task_claims_what_others_share_last():
    limits = [Limit("api", limit=2, rate_limit="10/s"), Limit("quota", rate_limit="500/d"), TEAM]
    uses = [Use(limit, limit.key and "a") for limit in limits]
    paths = [need.path.removeprefix("/celery/") for need in demand(*uses, options=singleton(limits=limits)).needs]
    assert paths == ["singleton/task/*/lock", "/team/a", "shared/quota/*/rate", "/api", "shared/api/*/rate"]


def test_tasks_wait_together_only_if_they_have_the_same_limits_and_queue():
    one = demand(Use(TEAM, "a"))
    assert demand(Use(TEAM, "a", cost=3)).waiting_queue == one.waiting_queue
    others = demand(Use(TEAM, "b")), demand(Use(TEAM, "a"), route="slow"), demand(Use(TEAM, "a"), name="other")
    assert one.waiting_queue not in [each.waiting_queue for each in others]
    assert not one.ordered


def test_different_tasks_wait_for_a_shared_lock_in_one_order():
    pull, push = (demand(Use(REPOSITORY, "shop"), name=name) for name in ("pull", "push"))
    assert (pull.waiting_queue, pull.ordered) == (push.waiting_queue, True)


def test_all_keys_of_a_tenant_are_one_group():
    options = singleton(limits=[TEAM, REPOSITORY])
    assert {demand(Use(TEAM, "a"), Use(REPOSITORY, key), key=key, options=options).group for key in "xy"} == {
        demand(Use(TEAM, "a")).group
    }
    assert demand(Use(TEAM, "b")).group != demand(Use(TEAM, "a")).group


@pytest.mark.parametrize("arrange", [list, reversed])
@pytest.mark.parametrize(
    ("tenant", "other"),
    [
        ({"limit": 3}, {"rate_limit": "1/s"}),
        ({"limit": 2}, {"rate_limit": "100/s", "burst": 50}),
        ({"limit": 1}, {"rate_limit": "1/s"}),
        ({"limit": 3}, {"limit": 2, "rate_limit": "9/s"}),
        ({"rate_limit": "100/m"}, {"limit": 1}),
        ({"rate_limit": "10/m"}, {"rate_limit": "5/d"}),
    ],
)
def test_further_key_does_not_change_the_tenant(tenant, other, arrange):
    uses = Use(Limit("account", key="{account}", **tenant), "a"), Use(Limit("recipient", key="{to}", **other), "x")
    assert demand(*arrange(uses)).group == demand(uses[0]).group


def test_own_key_is_the_same_tenant_in_all_tasks():
    recipient = Limit("recipient", rate_limit="9/s", key="{to}")
    options = LimitedOptions(limit=4, key="{team}", limits=[recipient])
    assert demand(Use(recipient, "x"), key="a", options=options).group == demand(Use(TEAM, "a"), name="other").group


def test_failure_raises_an_error_that_is_falsy():
    """An exception with a length can be empty, such as one that lists errors of a validation."""

    class ValidationErrors(Exception):
        def __len__(self):
            return 0

    with pytest.raises(ValidationErrors):
        Outcome(Action.FAIL, error=ValidationErrors()).get()
