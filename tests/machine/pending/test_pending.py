"""The rules of pending calls, one by one."""

from itertools import count

import pytest
from msgspec.structs import replace

from coord_core.machine.base.bounds import ENDED_BATCH_MS, ENTRY_WORK_MAX, PENDING_CHANGE_WORK, SEND_PAUSE_MS_MAX, SEND_PAUSE_MS_MIN
from coord_core.protocol.base import Owner
from coord_core.protocol.jobs import LOCK, AcquireAll, AllGranted, Need, Wait
from coord_core.protocol.parking import MESSAGE_BYTES_MAX
from coord_core.protocol.pending import (
    CALLS_MAX,
    COPIES_MAX,
    EXPIRED,
    GONE,
    KEPT,
    OUTBOX,
    REPLACED,
    REVOKED,
    SEND,
    SEND_AND_REGISTER,
    SENT_AGAIN,
    TEXT_BYTES_MAX,
    CallName,
    CallRefused,
    DeleteCall,
    KeepDuplicate,
    OutboxInfo,
    PendingCall,
    PendingInfo,
    PendingList,
    PendingScan,
    PutCall,
    ResendCalls,
    RevokeCalls,
    SettleCalls,
    TakeCalls,
)
from coord_core.protocol.values import ValueSet
from tests.machine.driver import OWNER, Log, code

STARTED = "started"


class Scene:
    """A call has a name, which is its id, its message and by default its task id."""

    def __init__(self):
        self.log = Log()
        self.process = self.log.open()
        self.calls = {}

    def run(self, operation):
        return self.process.call(operation, low_water=self.process.last_request).result

    def ask(self, query):
        return self.log.machine.query(query)

    def request(self, name, path="/key", outbox="/outbox", projects=("app",), **fields):
        of_call = {field: fields.pop(field) for field in PendingCall.__struct_fields__ if field in fields}
        call = PendingCall(name, name, "route", name.encode(), lock="/lock", marker=f"/done/{name}")
        return PutCall(path, outbox, replace(call, **of_call), projects, **fields)

    def put(self, name, **fields):
        request = self.request(name, **fields)
        answer = self.run(request)
        if isinstance(answer, CallRefused):
            return answer
        self.calls[name] = replace(request, ticket=answer.ticket)
        return answer.outcome

    def keep(self, *names, **fields):
        """Make calls whose messages the cluster keeps, and wait until they are due."""
        assert [self.put(name, delay_ms=1, **fields) for name in names] == [KEPT] * len(names)
        self.log.wait(1)

    def register(self, name, **fields):
        request = self.calls[name]
        assert self.run(replace(request, call=replace(request.call, message=b""), **fields)).outcome == KEPT

    def duplicate(self, name, version, outlives_value=False, **fields):
        call = self.request(name, **fields).call
        return self.run(KeepDuplicate("/key", version, "/outbox", call, outlives_value=outlives_value)).outcome

    def start(self, name, *, in_order=True):
        """Return STARTED, or the task that has replaced the call."""
        put = self.calls[name]
        job = AcquireAll("/lot", "key", name, Owner("host", 1, put.call.task_id), (), queued=(put.path, put.ticket))
        answer = self.run(replace(job, in_order=in_order))
        if isinstance(answer, AllGranted):
            return STARTED
        assert answer.reason == "replaced"
        return answer.holder.label

    def take_calls(self, route="route", **fields):
        return self.run(TakeCalls("/outbox", route, **fields)).calls

    def take(self, route="route", **fields):
        return [call.message.decode() for call in self.take_calls(route, **fields)]

    def ended(self):
        self.log.wait(ENDED_BATCH_MS)
        calls = self.take_calls(ended=True)
        self.run(SettleCalls("/outbox", done=tuple(CallName(call.path, call.ticket) for call in calls)))
        return {call.message.decode(): call.end for call in calls}

    def resend(self, **fields):
        self.log.wait(1)
        return self.run(ResendCalls("/outbox", "route", self.log.time_ms, **fields))

    def revoke(self, *task_ids):
        return self.run(RevokeCalls("/outbox", task_ids)).tickets

    def states(self, path="/key"):
        return {call.id: call.state for call in self.ask(PendingInfo(path)).calls}

    def due_in_ms(self):
        (route,) = self.ask(OutboxInfo("/outbox")).routes
        return route.due_ms - self.log.time_ms


@pytest.fixture
def scene():
    return Scene()


@pytest.fixture
def lower(monkeypatch):
    return lambda name, bound: monkeypatch.setattr(f"coord_core.machine.pending.tables.{name}", bound)


# --- replacing -------------------------------------------------------------------------------------------------------------------


def test_publisher_sends_the_call_of_an_idle_key_and_the_cluster_keeps_its_id(scene):
    assert scene.put("a") == SEND
    assert scene.states() == {"a": "sent"}
    assert scene.log.machine.pending_usage() == (0, 0)
    assert scene.start("a") == STARTED
    assert scene.states() == {}
    assert scene.put("b") == SEND_AND_REGISTER


def test_newest_call_replaces_the_others_and_each_kept_one_ends(scene):
    assert [scene.put(name) for name in "abcd"] == [SEND, KEPT, KEPT, KEPT]
    assert scene.states() == {"c": "replaced", "d": "due"}
    assert scene.start("a") == "d"
    assert scene.take() == ["d"]
    assert scene.start("d") == STARTED
    assert scene.ended() == {"b": REPLACED, "c": REPLACED}
    assert scene.log.machine.pending_usage() == (0, 0)


def test_replaced_call_without_a_result_does_not_go_through_the_outbox(scene):
    scene.keep("a", "b", "c", reports_end=False)
    assert scene.ended() == {}


def test_started_call_starts_again_only_until_a_later_one_comes(scene):
    scene.put("a")
    assert [scene.start("a"), scene.start("a")] == [STARTED, STARTED]
    scene.put("b")
    assert scene.start("a") == STARTED  # the publish of "b" may fail
    scene.register("b")
    assert scene.start("a") == "b"
    assert scene.start("b") == STARTED
    assert scene.start("a") == "b"


def test_later_window_does_not_replace_a_started_call(scene):
    scene.keep("a", window="")
    assert scene.start("a") == STARTED
    scene.keep("b", window="")
    assert scene.start("a") == STARTED


def test_outdated_message_names_its_own_task_if_a_call_of_its_window_does_the_work(scene):
    scene.keep("a", window="")
    scene.take()
    scene.keep("b", window="a", task_id="a")
    assert scene.start("a") == "a"
    assert scene.start("b") == STARTED
    scene.keep("c", window="")
    assert scene.start("a") == "a"


def test_start_without_the_order_ends_the_pending_call_too(scene):
    scene.keep("a")
    assert scene.start("a", in_order=False) == STARTED
    assert scene.states() == {}


def test_call_of_another_project_or_outbox_is_refused(scene):
    scene.keep("a")
    assert scene.put("b", projects=("other",)) == CallRefused("app", "")
    assert code(scene.run(scene.request("b", outbox="/other"))) == "InvalidRequest"
    assert scene.put("b", projects=("renamed", "app")) == KEPT
    assert scene.ask(PendingInfo("/key")).project == "renamed"


@pytest.mark.parametrize(
    "fields",
    [
        {"path": "key"},
        {"outbox": ""},
        {"lock": "lock"},
        {"marker": "marker"},
        {"route": ""},
        {"task_id": "t" * (TEXT_BYTES_MAX + 1)},
        {"message": bytes(MESSAGE_BYTES_MAX + 1)},
        {"projects": ()},
        {"expires": -1},
        {"delay_ms": -1},
        {"max_wait_ms": -1},
        {"ticket": 1},
        {"ticket": 1_000, "message": b""},
    ],
    ids=" ".join,
)
def test_invalid_call_is_refused_and_leaves_nothing(scene, fields):
    assert code(scene.run(scene.request("a", **fields))) in ("InvalidRequest", "LimitExceeded")
    assert len(scene.log.machine._names) == 0


# --- calls that their publishers send --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bound", ["PENDING_MESSAGES_MAX", "PENDING_BYTES_MAX"])
def test_call_without_room_replaces_nothing_until_it_is_registered(scene, lower, bound):
    scene.keep("a")
    lower(bound, scene.log.machine.pending_usage()[bound == "PENDING_BYTES_MAX"])
    assert scene.put("b") == SEND_AND_REGISTER
    assert scene.states() == {"a": "due"}
    scene.register("b")
    assert scene.states() == {"a": "replaced", "b": "sent"}


def test_late_registration_replaces_no_later_call(scene):
    assert scene.put("a", message=b"", delay_ms=1) == SEND_AND_REGISTER
    scene.keep("b")
    scene.register("a")
    assert scene.states() == {"b": "due"}
    assert scene.start("a") == "b"


def test_message_may_start_before_its_registration(scene):
    for name in "ab":
        scene.put(name, message=b"", delay_ms=1)
    assert scene.start("b") == STARTED
    scene.register("b")
    assert scene.states() == {}
    assert scene.start("a") == "b"


@pytest.mark.parametrize("has_started", [True, False])
def test_registration_is_refused_if_its_window_has_closed_meanwhile(scene, has_started):
    window = {"task_id": "window", "max_wait_ms": 5}
    scene.keep("a", window="", **window)
    assert scene.take() == ["a"]
    assert scene.put("b", message=b"", window="window", **window) == SEND_AND_REGISTER
    if has_started:
        assert scene.start("a") == STARTED
    else:
        scene.log.wait(5)
    assert scene.run(scene.calls["b"]) == CallRefused("app", "")
    assert scene.start("b") == "window"
    assert scene.start("a") == STARTED


def test_registered_retry_is_pending_and_can_be_replaced(scene):
    scene.put("a")
    scene.start("a")
    scene.register("a", is_retry=True)
    assert scene.states() == {"a": "sent"}
    assert scene.put("b") == KEPT
    assert scene.start("a") == "b"


# --- windows ---------------------------------------------------------------------------------------------------------------------


def test_debounced_call_must_name_the_open_window_and_postpones_it(scene):
    assert scene.put("a", window="", delay_ms=100) == KEPT
    scene.log.wait(60)
    assert scene.put("b", window="", delay_ms=100) == CallRefused("app", "a")
    assert scene.put("b", window="a", task_id="a", delay_ms=100) == KEPT
    scene.log.wait(99)
    assert (scene.states(), scene.take()) == ({"b": "delayed"}, [])
    scene.log.wait(1)
    assert scene.take() == ["b"]
    assert scene.start("b") == STARTED
    assert scene.put("c", window="a", task_id="a") == CallRefused("app", "")
    assert scene.ended() == {}


def test_max_wait_sends_the_window_and_a_later_call_opens_the_next(scene):
    options = {"delay_ms": 100, "max_wait_ms": 150}
    scene.put("a", window="", **options)
    scene.log.wait(90)
    scene.put("b", window="a", task_id="a", **options)
    assert scene.due_in_ms() == 60
    scene.log.wait(60)
    assert scene.take() == ["b"]
    assert scene.put("c", window="", **options) == KEPT
    assert scene.start("b") == STARTED
    assert scene.states() == {"c": "delayed"}


# --- deleting, revoking and expiry -----------------------------------------------------------------------------------------------


def test_previous_call_takes_the_place_of_a_deleted_one(scene):
    scene.keep("a", "b")
    assert scene.run(DeleteCall("/key", "b")).tickets == (scene.calls["b"].ticket,)
    assert scene.run(DeleteCall("/key", "b")).tickets == ()
    assert scene.take() == ["a"]
    assert scene.ended() == {}


def test_revoked_call_ends_and_the_previous_one_runs(scene):
    scene.keep("a", "b")
    assert scene.take() == ["b"]
    assert scene.revoke("b", "unknown") == (scene.calls["b"].ticket,)
    assert scene.start("b") == "a"
    assert scene.ended() == {"b": REVOKED}
    assert scene.take() == ["a"]
    assert scene.start("a") == STARTED


def test_one_request_revokes_a_bounded_number_of_calls(scene):
    scene.log.check_every = 50
    for number in range(CALLS_MAX + 1):
        scene.put("a", path=f"/{number}")
    assert [len(scene.revoke("a")) for _ in range(3)] == [CALLS_MAX, 1, 0]


def test_call_stays_if_the_later_one_expires_first(scene):
    scene.keep("a")
    scene.keep("b", expires=100)
    assert scene.take(calls_max=1) == ["a"]
    assert scene.start("a") == STARTED


def test_call_that_expires_last_outlasts_all_calls_that_expire_earlier(scene):
    scene.keep("a")
    scene.keep("b", expires=100)
    scene.keep("c", expires=50)
    assert scene.states() == {"a": "due", "c": "due"}


# --- locks -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("delay_ms", [0, 1])
def test_call_is_handed_out_when_its_lock_is_released(scene, delay_ms):
    token = scene.process.hold("/lock")
    assert scene.put("a", delay_ms=delay_ms) == KEPT
    scene.log.wait(delay_ms)
    assert (scene.take(), scene.states()) == ([], {"a": "locked"})
    scene.process.release(token, "/lock")
    (call,) = scene.take_calls()
    assert call.has_waited


def test_call_waits_for_only_one_holder_of_its_lock(scene):
    """Otherwise the waiters of a busy lock would starve it."""
    holder = scene.log.open()
    holder.hold("/lock")
    scene.process.acquire("/lock")
    scene.put("a")
    holder.expire()
    assert scene.take() == ["a"]


def test_only_one_key_waits_for_a_lock(scene):
    scene.process.hold("/lock")
    scene.put("a", path="/one")
    scene.put("b", path="/two")
    assert scene.take() == ["b"]


def test_call_does_not_wait_for_a_path_that_is_no_lock(scene):
    scene.process.set("/lock", b"")
    scene.keep("a")
    assert scene.take() == ["a"]


# --- backlogs --------------------------------------------------------------------------------------------------------------------


def test_pause_between_messages_doubles_until_the_last_one_arrives(scene):
    scene.put("0")
    pauses = []
    for name in "1234567":
        scene.put(name)
        pauses.append(scene.due_in_ms())
        scene.log.wait(pauses[-1])
        assert scene.take() == [name]
    assert pauses == [min(SEND_PAUSE_MS_MIN << number, SEND_PAUSE_MS_MAX) for number in range(7)]
    scene.put("8")
    assert scene.start("0") == "8"
    assert scene.due_in_ms() == SEND_PAUSE_MS_MAX
    assert scene.start("7") == "8"
    assert scene.take() == ["8"]


def test_message_after_a_refused_one_starts_although_later_calls_come(scene):
    scene.put("a")
    scene.put("b")
    assert scene.start("a") == "b"
    assert scene.take() == ["b"]
    scene.put("c")
    scene.put("d")
    assert scene.start("b") == STARTED
    assert scene.states() == {"d": "due"}


def test_message_that_is_refused_during_a_run_makes_no_call_firm(scene):
    scene.put("a")
    scene.put("b")
    token = scene.process.hold("/lock")
    assert scene.start("a") == "b"
    scene.process.release(token, "/lock")
    assert scene.take() == ["b"]
    scene.put("c")
    assert scene.start("b") == "c"


def test_replacing_call_keeps_the_place_in_the_outbox(scene):
    """Otherwise a key with constant calls would starve while the dispatcher is behind."""
    scene.keep("a")
    scene.keep("other", path="/other")
    scene.log.wait(1)
    scene.put("b")
    assert scene.take(calls_max=1) == ["b"]


# --- dispatchers -----------------------------------------------------------------------------------------------------------------


def test_routes_are_taken_separately_and_the_earliest_call_first(scene):
    scene.put("late", path="/1", delay_ms=20)
    scene.put("early", path="/2", delay_ms=10)
    scene.put("other", path="/3", delay_ms=5, route="other")
    scene.log.wait(20)
    assert [route.route for route in scene.ask(OutboxInfo("/outbox")).routes] == ["other", "route"]
    assert [scene.take(), scene.take(), scene.take("other")] == [["early", "late"], [], ["other"]]


def test_one_answer_has_a_bounded_size(scene):
    for number in range(3):
        scene.keep("a", path=f"/{number}", message=bytes(MESSAGE_BYTES_MAX - 1))
    page = scene.ask(PendingScan("/"))
    assert (len(page.keys), page.has_more) == (1, True)
    assert [len(scene.take_calls()) for _ in range(3)] == [2, 1, 0]


@pytest.mark.parametrize("is_returned", [False, True])
def test_call_is_handed_out_again_as_a_copy_with_its_marker(scene, is_returned):
    scene.keep("a")
    (first,) = scene.take_calls()
    if is_returned:
        scene.run(SettleCalls("/outbox", returned=(CallName("/key", first.ticket),)))
    else:
        scene.resend()
    assert scene.log.value("/done/a").version == 0
    (second,) = scene.take_calls()
    assert (first.is_copy, second.is_copy) == (False, True)
    assert scene.log.value("/done/a").value == SENT_AGAIN


def test_marker_does_not_overwrite_a_value(scene):
    scene.keep("a")
    scene.take()
    scene.process.set("/done/a", b"")
    scene.resend()
    assert scene.take() == ["a"]
    assert scene.log.value("/done/a").value == b""


def test_no_copy_is_handed_out_without_its_marker(scene, monkeypatch):
    monkeypatch.setattr("coord_core.machine.values.values.VALUES_MAX", 0)
    scene.keep("a")
    scene.take()
    scene.resend()
    assert (scene.take(), scene.states()) == ([], {"a": "sent"})


def test_resend_takes_the_oldest_calls_and_says_whether_there_are_more(scene):
    for name in "ab":
        scene.keep(name, path=f"/{name}")
        scene.take()
    assert scene.resend(calls_max=1).has_more
    assert scene.take() == ["a"]
    assert not scene.run(ResendCalls("/outbox", "route", scene.log.time_ms)).has_more
    assert scene.take() == ["b"]


def test_parked_call_is_not_resent(scene):
    scene.keep("a", lot="/lot", label="a")
    scene.take()
    scene.process.hold("/lock")
    assert scene.run(AcquireAll("/lot", "key", "a", OWNER, (Need(LOCK, "/lock"),), wait=Wait(b"", label="a"))).is_parked
    assert scene.resend().tickets == ()


def test_call_is_forgotten_after_its_last_copy(scene):
    scene.keep("a")
    for copies in count():
        assert scene.take() == ["a"]
        if not scene.resend().tickets:
            assert copies == COPIES_MAX
            break
    assert scene.states() == {}
    assert scene.start("a") == STARTED


def test_ended_call_stays_until_it_is_settled(scene):
    scene.keep("a")
    scene.revoke("a")
    assert scene.take(ended=True) == []
    scene.log.wait(ENDED_BATCH_MS)
    assert scene.take(ended=True) == ["a"]
    assert [scene.ended(), scene.ended()] == [{"a": REVOKED}, {}]


def test_other_outbox_cannot_take_settle_or_revoke_a_call(scene):
    scene.keep("a", "b", "c")
    scene.take()
    scene.log.wait(ENDED_BATCH_MS)
    names = tuple(CallName("/key", put.ticket) for put in scene.calls.values())
    assert scene.run(SettleCalls("/other", names, names)).tickets == ()
    assert scene.run(RevokeCalls("/other", ("c",))).tickets == ()
    assert scene.run(ResendCalls("/other", "route", scene.log.time_ms)).tickets == ()
    assert scene.run(TakeCalls("/other", "route", ended=True)).calls == ()


def test_ended_call_stays_in_its_outbox_if_its_key_moves_to_another(scene):
    scene.keep("a")
    scene.revoke("a")
    scene.keep("b", outbox="/other")
    assert (scene.take(), scene.ended()) == ([], {"a": REVOKED})


def test_subscribers_hear_only_of_work_that_is_due_earlier(scene):
    scene.process.subscribe(OUTBOX, "/outbox")

    def wakes(path, delay_ms):
        return bool(scene.process.call(scene.request("a", path=path, delay_ms=delay_ms)).emitted)

    assert [wakes("/1", 100), wakes("/1", 200), wakes("/2", 300), wakes("/3", 50)] == [True, False, False, True]
    token = scene.process.hold("/lock")
    assert not wakes("/4", 0)
    assert scene.process.release(token, "/lock").emitted == [(OUTBOX, "/outbox")]


def test_listings_have_pages_and_stay_below_their_path(scene):
    scene.log.check_every = 50
    paths = [f"/shop/{number:03}" for number in range(CALLS_MAX + 1)]
    for path in ("/bank/key", *paths, "/shopping/key"):
        scene.put("a", path=path, route=path, delay_ms=1)
    first = scene.ask(PendingList("/shop/", after="/a"))
    second = scene.ask(PendingScan("/shop/", after=first.keys[-1].path))
    assert [key.path for key in first.keys + second.keys] == paths
    assert (first.has_more, second.has_more) == (True, False)
    assert (first.keys[0].calls[0].message, second.keys[0].calls[0].message) == (b"", b"a")
    assert code(scene.ask(PendingList("/shop"))) == "InvalidRequest"

    routes = scene.ask(OutboxInfo("/outbox"))
    assert (len(routes.routes), routes.has_more) == (CALLS_MAX, True)
    assert len(scene.ask(OutboxInfo("/outbox", routes.routes[-1].route)).routes) == 3


# --- duplicates ------------------------------------------------------------------------------------------------------------------


def test_first_duplicate_is_kept_and_handed_out_only_as_a_copy(scene):
    version = scene.process.set("/key", b"").version
    assert [scene.duplicate("a", version - 1), scene.duplicate("b", version), scene.duplicate("c", version)] == [GONE, KEPT, KEPT]
    assert (scene.states(), scene.take()) == ({"b": "duplicate"}, [])
    scene.resend()
    (call,) = scene.take_calls()
    assert (call.message, call.ticket, call.is_copy) == (b"b", version, True)


@pytest.mark.parametrize("way", ["start", "delete", "overwrite", "expire", "revoke"])
def test_duplicate_ends_with_its_value_or_its_task(scene, way):
    version = scene.process.set("/key", b"", ttl_ms=100).version
    scene.duplicate("a", version, outlives_value=way != "expire")
    {
        "start": lambda: scene.run(AcquireAll("/lot", "key", "a", OWNER, (), queued=("/key", version))),
        "delete": lambda: scene.process.delete("/key"),
        "overwrite": lambda: scene.process.set("/key", b""),
        "expire": lambda: scene.log.wait(100),
        "revoke": lambda: scene.revoke("a"),
    }[way]()
    assert (scene.states(), scene.ended()) == ({}, {})


def test_duplicate_can_outlive_a_value_that_expires(scene):
    scene.duplicate("a", scene.process.set("/key", b"", ttl_ms=100).version, outlives_value=True)
    scene.log.wait(100)
    assert scene.ended() == {"a": EXPIRED}


def test_duplicate_that_its_publisher_sends_gets_its_marker_in_the_same_entry(scene):
    """If the publisher wrote it, the queued task could start in between, and both messages would run."""
    assert scene.duplicate("a", scene.process.set("/key", b"").version, message=b"") == SEND
    assert scene.log.value("/done/a").value == SENT_AGAIN


def test_calls_work_after_a_deploy_has_changed_the_kind_of_their_key(scene):
    scene.put("old")
    scene.start("old")
    assert scene.duplicate("a", scene.process.set("/key", b"").version) == KEPT

    assert scene.put("b") == SEND_AND_REGISTER
    scene.register("b")
    assert (scene.start("b"), scene.states()) == (STARTED, {"a": "duplicate"})

    scene.process.delete("/key")
    scene.keep("c")
    assert scene.duplicate("d", scene.process.set("/key", b"").version) == SEND
    assert scene.states() == {"c": "due"}


# --- forgetting ------------------------------------------------------------------------------------------------------------------


def test_oldest_key_without_a_message_is_forgotten_and_its_message_runs(scene, lower):
    lower("PENDING_KEYS_KEPT", 2)
    scene.keep("kept", path="/kept")
    scene.put("a")
    scene.start("a")
    scene.put("b")
    scene.start("b")
    scene.put("other", path="/1")
    assert scene.start("a") == "b"
    for number in (2, 3):
        scene.put("other", path=f"/{number}")
    assert scene.start("a") == STARTED
    assert scene.states("/kept") == {"kept": "due"}


def test_call_that_a_lost_message_has_replaced_ends_when_its_key_is_forgotten(scene, lower):
    lower("PENDING_KEYS_KEPT", 1)
    scene.keep("a")
    scene.put("b", message=b"")
    scene.register("b")
    scene.put("other", path="/other")
    assert scene.ended() == {"a": REPLACED}
    assert scene.log.machine.pending_usage() == (0, 0)


# --- the work of one entry -------------------------------------------------------------------------------------------------------

#: More keys than one entry may change.
MANY = 2 * ENTRY_WORK_MAX // PENDING_CHANGE_WORK


def test_duplicates_whose_values_expire_together_end_in_several_entries(scene):
    scene.log.check_every = 500
    for number in range(MANY):
        version = scene.run(ValueSet(f"/{number}", b"", 100)).version
        scene.run(KeepDuplicate(f"/{number}", version, "/outbox", scene.request("a").call))
    works = [scene.log.wait(100).work for _ in range(8)]
    assert max(works) <= ENTRY_WORK_MAX
    assert scene.log.machine.pending_usage() == (0, 0)


def test_keys_that_wait_for_the_locks_of_one_session_go_on_in_several_entries(scene):
    scene.log.check_every = 500
    holder = scene.log.open()
    for number in range(MANY):
        holder.hold(f"/lock/{number}")
        scene.put("a", path=f"/{number}", lock=f"/lock/{number}")
    works = [holder.expire().work, *(scene.log.wait(100).work for _ in range(4))]
    assert max(works) <= ENTRY_WORK_MAX + PENDING_CHANGE_WORK
    assert sum(len(scene.take()) for _ in range(MANY // CALLS_MAX + 1)) == MANY
