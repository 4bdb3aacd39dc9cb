"""`celery coord purge` deletes the selected waiting calls and ends them as revoked.  It leaves everything else alone."""

import json
import signal
from unittest import mock

import pytest
from celery import chord
from coord_celery import Limit, limited_task, singleton_workflow
from coord_celery.messages.headers import PROJECT_HEADER
from coord_celery.messages.signing import Keyring
from coord_celery.waiting.parking import decode_message, encode_message, location_of, parking_path
from coord_celery.waiting.refused import KeptTasks

from coord_core import errors
from coord_core.client.jobs import Jobs
from coord_core.client.pending import PendingCalls
from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import dispatch, lock_of, parked, pending_of, run, run_all, run_next, send_pending, take, take_all
from tests.support.waiting import until

ONE_PURGED = (0, "purged 1 waiting call\n")


@pytest.fixture
def client(app):
    return app.coord_link.client()


@pytest.fixture
def lot(app, client):
    return client.parking(parking_path(app))


@pytest.fixture
def crm(client):
    """The lock of the limit, which is held."""
    lock = client.lock("/crm")
    lock.acquire()
    return lock


@pytest.fixture
def limited(app, ran, crm):
    def declare(name, limit="crm", **options):
        @limited_task(app, name=name, shared=False, limits=[Limit(limit, limit=1)], **options)
        def task(text=""):
            ran.append(text)

        return task

    return declare


@pytest.fixture
def mail(limited):
    return limited("mail")


def park(task, *args, **options):
    result = task.apply_async(args, **options)
    run_next(task)
    return result


def purge(app, *arguments):
    return invoke(app, "purge", "-f", *arguments)


def purge_after(app, act):
    """Call `act` while the command waits for the confirmation."""
    with mock.patch("click.confirm", side_effect=lambda *_, **__: act()):
        return invoke(app, "purge")


def test_other_tasks_of_the_same_lock_stay_and_run(app, mail, limited, crm, ran):
    bill = limited("bill")
    results = [park(mail, "1"), park(bill, "2"), park(mail, "3")]
    crm.release()  # the first one gets a turn, which no dispatcher sends
    assert purge(app, "mail") == (0, "purged 2 waiting calls\n")
    dispatch(app)
    run_next(bill)
    assert (ran, [result.state for result in results]) == (["2"], ["REVOKED", "SUCCESS", "REVOKED"])


def test_limit_is_selected_by_its_whole_name(app, client, mail, limited):
    with client.lock("/crm/eu"):
        results = [park(mail), park(limited("bill", "crm/eu"))]
        assert purge(app, "--limit", "crm") == ONE_PURGED
    assert [result.state for result in results] == ["REVOKED", "WAITING"]


def test_queue_is_selected(app, mail):
    app.conf.task_routes = {"other": {"queue": "idle"}}
    park(mail)
    assert purge(app, "-Q", "idle") == (0, "nothing to do: no such call waits\n")
    assert purge(app, "-Q", f"idle,{app.conf.task_default_queue}") == ONE_PURGED


@pytest.mark.parametrize("arguments", [["mial"], [""], ["--limit", "cr"], ["--limit", ""], ["-Q", "typo"], ["-Q", ""]])
def test_mistyped_name_is_an_error(app, mail, arguments):
    park(mail)
    code, output = purge(app, *arguments)
    assert (code, parked(app)) == (1, 1)
    assert repr(arguments[-1]) in output


def test_task_that_the_app_no_longer_has_is_purged(app, mail):
    result = park(mail)
    del app.tasks["mail"]
    assert (purge(app, "mail"), result.state) == (ONE_PURGED, "REVOKED")


def test_nothing_is_deleted_without_a_confirmation(app, mail):
    park(mail)
    code, output = invoke(app, "purge")
    assert (code, parked(app)) == (1, 1)
    assert "Delete 1 waiting call?" in output


def test_calls_that_start_or_arrive_after_the_count_stay(app, mail, crm):
    results = [park(mail), park(mail)]

    def go_on():
        results.append(park(mail))
        crm.release()
        dispatch(app)
        run_next(mail)

    assert "purged 1 waiting call\n1 call stopped waiting" in purge_after(app, go_on)[1]
    assert [result.state for result in results] == ["SUCCESS", "REVOKED", "WAITING"]


def test_turn_in_the_broker_stays_and_is_counted(app, mail, limited, crm, ran):
    limited("bill", "crm2")
    park(mail, "1")
    park(mail, "2")
    crm.release()
    dispatch(app)
    assert "broker" not in purge(app, "bill")[1]
    assert "\n1 call is in the broker" in purge(app, "mail")[1]
    run_next(mail)
    assert (ran, parked(app)) == (["1"], 0)


def test_purge_gives_no_turns_to_the_calls_that_it_deletes(app, mail, crm, lot, monkeypatch):
    monkeypatch.setattr("coord_celery.commands.purge.PIECES_PURGED_MAX", 1)
    for _ in range(3):
        park(mail)
    crm.release()
    lot.park("other", "keeps the lot", b"", lock="/free")
    assert purge(app, "mail") == (0, "purged 3 waiting calls\n")
    lot.park("last", "last", b"", lock="/free2")
    assert [piece.offset for piece in Jobs(app.coord_link.client()).uncommitted(lot.path)] == [1, 2]


def test_turn_that_a_killed_dispatcher_has_sent_does_not_run(app, client, mail, crm, lot, ran):
    result = park(mail)
    crm.release()
    (piece,) = Jobs(client).uncommitted(lot.path)
    with app.producer_pool.acquire() as producer:
        decode_message(piece.message).publish(app, producer)
    assert purge(app) == ONE_PURGED
    run_next(mail)
    assert (ran, result.state) == ([], "REVOKED")


@pytest.mark.parametrize("options", [{}, {"on_duplicate": "replace"}, {"debounce": 0.001}, {"on_conflict": "join"}], ids=str)
def test_key_is_free_for_the_next_call_and_the_lock_stays(app, declare, ran, options):
    sync = declare(**options)
    first = sync.delay(1, "first")
    send_pending(app)
    with lock_of(sync, 1):
        run_next(sync)
        assert purge(app) == ONE_PURGED
        assert lock_of(sync, 1).holder() is not None
    assert sync.delay(1, "next").id != first.id
    run_all(sync)
    assert (ran, first.state) == (["next"], "REVOKED")


@pytest.mark.parametrize("options", [{"on_duplicate": "replace"}, {"debounce": 0.001}], ids=str)
def test_call_after_the_count_stays_pending_and_gets_its_result(app, declare, options):
    sync, newer = declare(**options), []
    sync.delay(1, "older")
    send_pending(app)
    with lock_of(sync, 1):
        run_next(sync)
        assert ONE_PURGED[1] in purge_after(app, lambda: newer.append(sync.delay(1, "newer")))[1]
    assert not newer[0].ready()
    run_all(sync)
    assert newer[0].result == "newer"


@pytest.mark.parametrize("settings", [{}, {"task_protocol": 1}, {"coord_signing_key": "k" * 32}], ids=str)
def test_selected_pending_calls_end_without_a_worker(app, declare, settings):
    app.conf.update(settings)
    sync = declare(debounce=600)
    results = [sync.delay(1), sync.delay(1), sync.apply_async((2,), queue="other")]
    assert purge(app, "sync", "-Q", app.conf.task_default_queue) == ONE_PURGED
    assert ([result.state for result in results], pending_of(app)) == (["REVOKED", "REVOKED", "PENDING"], ["delayed"])


def test_replaced_call_is_purged_before_the_newest_and_never_moves_up(app, declare, ran, monkeypatch):
    sync, delete = declare(on_duplicate="replace"), PendingCalls.delete
    results = [sync.apply_async((1, "older"), countdown=0.001), sync.apply_async((1, "newest"), countdown=600)]
    monkeypatch.setattr(PendingCalls, "delete", lambda *call: (delete(*call), run_all(sync))[0])
    assert purge(app) == (0, "purged 2 waiting calls\n")
    assert (ran, [result.state for result in results]) == ([], ["REVOKED"] * 2)


@pytest.mark.parametrize("copies", [0, 1])
def test_pending_call_that_is_in_the_broker_does_not_run(app, declare, ran, monkeypatch, copies):
    sync = declare(debounce=0.001)
    result = sync.delay(1)
    send_pending(app)
    if copies:
        monkeypatch.setattr("coord_celery.pending.dispatcher.LOST_S", -1)
        until(lambda: send_pending(app) or app.connection().SimpleQueue(app.conf.task_default_queue).qsize() > 1, "it is resent")
    assert purge(app) == ONE_PURGED
    assert run_all(sync) > copies
    assert (ran, result.state) == ([], "REVOKED")


def test_duplicate_of_a_lost_task_is_purged_silently_and_swallows_no_call(app, declare, ran):
    sync = declare()
    first = sync.delay(1, "lost")
    sync.delay(1, "duplicate")
    take_all(sync)
    assert (invoke(app, "purge")[0], pending_of(app)) == (1, ["duplicate"])
    assert (purge(app), pending_of(app), first.state) == ((0, "purged 0 waiting calls\n"), [], "PENDING")
    sync.delay(1, "next")
    run_all(sync)
    assert ran == ["next"]


def test_pending_call_without_a_valid_signature_stays(app, declare):
    declare(debounce=600).delay(1)
    app.conf.coord_signing_key = "k" * 32
    code, output = purge(app)
    assert (code, "1 waiting call cannot be purged" in output, pending_of(app)) == (1, True, ["delayed"])


def test_cluster_without_pending_calls_is_purged(app, mail):
    park(mail)
    with mock.patch.object(PendingCalls, "_ask", side_effect=errors.UnsupportedVersion("it needs version 7")):
        assert purge(app) == ONE_PURGED


def test_spare_goes_with_its_task(app, declare):
    sync = declare(ignore_result=True)
    with lock_of(sync, 1):
        for _ in range(2):
            app.send_task("sync", (1,))
            run_next(sync)
        assert parked(app) == 2
        assert (purge(app), parked(app)) == (ONE_PURGED, 0)


def test_state_of_a_running_task_that_has_only_a_rate_stays(app):
    @limited_task(app, name="hourly", shared=False, acks_late=True, rate_limit="1/h")
    def task():
        """A task without work."""

    park(task)
    result = task.delay()
    run(task, take(task), redelivered=True)
    app.backend.store_result(result.id, None, "PROGRESS")
    assert (purge(app), result.state) == (ONE_PURGED, "PROGRESS")


def test_turn_that_a_dispatcher_has_yet_to_send_is_counted_once(app, mail, crm, lot):
    park(mail)
    crm.release()
    with lot.consume() as pieces:
        next(pieces)
        assert purge(app)[1].count("1 call") == 1


def test_copy_of_a_running_message_stays_until_its_worker_is_dead(app, declare):
    sync = declare(acks_late=True)
    result = sync.apply_async((1,), task_id="given")
    app.backend.mark_as_started(result.id)
    with lock_of(sync, 1, label=result.id):
        run(sync, take(sync), redelivered=True)
        assert (purge(app)[0], parked(app), result.state) == (0, 1, "STARTED")
    assert (purge(app), result.state) == (ONE_PURGED, "REVOKED")


@pytest.mark.parametrize("state", ["STARTED", "PROGRESS", "FAILURE"])
def test_state_of_another_call_with_the_same_id_stays(app, mail, state):
    result = park(mail, task_id="given")
    app.backend.store_result("given", None, state)
    assert (purge(app), result.state) == (ONE_PURGED, state)


@pytest.mark.parametrize("options", [{"retries": 2}, {"compression": "bzip2"}, {"ignore_result": True}], ids=str)
def test_large_signed_call_is_purged(app, mail, options):
    app.conf.coord_signing_key = "k" * 32
    result = park(mail, "x" * 100_000, **options)
    assert purge(app, "mail") == ONE_PURGED
    assert app.backend.get_state(result.id) == ("PENDING" if "ignore_result" in options else "REVOKED")


@pytest.mark.parametrize("settings", [{"task_protocol": 1}, {"result_backend": None}, {"result_backend": "rpc://"}], ids=str)
def test_call_is_purged_with_other_settings(app, limited, settings):
    app.backend_cls = None
    app.conf.update(settings)
    park(limited("mail"))
    assert (purge(app, "mail"), parked(app)) == (ONE_PURGED, 0)


def test_messages_that_a_worker_would_refuse_stay(app, mail, lot):
    park(mail)
    lot.park("broken", "id", b"no message", lock="/crm")
    app.conf.coord_signing_key = "k" * 32
    code, output = purge(app)
    assert (code, parked(app)) == (1, 2)
    assert "2 waiting calls cannot be purged" in output


def rewrite(app, lot, headers, options):
    """Park the only waiting message anew with `Park`, as release 0.4 does."""
    (piece,) = Jobs(app.coord_link.client()).waiting(lot.path)
    message = decode_message(piece.message)
    message.headers.update(headers)
    message.options.update(options)
    lot.unpark(piece.key, piece.id)
    lot.park("/crm", piece.id, encode_message(message, Keyring.read(app), location_of(app, "/crm", piece.id)), lock="/crm")


def test_body_is_not_decoded_unless_the_app_accepts_its_type(app, mail, lot):
    result, pickled, unpickle = park(mail), "application/x-python-serialize", mock.Mock()
    rewrite(app, lot, {}, {"content_type": pickled})
    with mock.patch.dict("kombu.serialization.registry._decoders", {pickled: unpickle}):
        assert purge(app) == ONE_PURGED
    assert (unpickle.called, result.state) == (False, "REVOKED")


def test_call_of_another_project_stays(app, mail, lot):
    result = park(mail)
    rewrite(app, lot, {PROJECT_HEADER: "app@elsewhere:1/7"}, {})
    assert "left alone: 1 waiting call of the project app@elsewhere:1/7" in purge(app)[1]
    assert (purge(app)[0], parked(app), result.state) == (0, 1, "WAITING")


def test_call_that_another_project_has_put_aside_is_purged(app, client, mail, crm, lot):
    app.conf.coord_signing_key = "k" * 32
    result, kept = park(mail), KeptTasks.of_project(app, client, app.coord_link.settings.project)
    crm.release()
    with lot.consume(commit=False) as pieces:
        kept.add(piece := next(pieces))
        lot.unpark(piece.key, piece.id)
    assert (purge(app), len(kept), result.state) == (ONE_PURGED, 0, "REVOKED")


def test_chord_of_purged_members_fails(app, mail):
    result = chord([mail.si("x" * 100_000), mail.si()])(mail.si())
    run_next(mail)
    run_next(mail)
    assert (purge(app)[0], result.state) == (0, "FAILURE")


@pytest.mark.parametrize("length", [1, 2])
def test_purged_step_ends_its_workflow(app, client, mail, length):
    workflow = singleton_workflow(mail.si() if length == 1 else mail.si() | mail.si(), "nightly")
    first, second = workflow.delay(), workflow.delay()
    for task in (app.tasks["coord.workflow"], app.tasks["coord.workflow"], mail):
        run_next(task)
    assert purge(app) == (0, "purged 2 waiting calls\n")
    assert (first.state, second.state, client.lock("/nightly").holder()) == ("REVOKED", "REVOKED", None)


def test_console_shows_the_calls_as_revoked(app, declare):
    app.conf.coord_events_topic = "/celery/events"
    sync = declare(scope="running")
    with lock_of(sync, 1):
        result = park(sync, 1)
        purge(app)
    task = json.loads(invoke(app, "tasks", "--json")[1])
    assert (task["id"], task["name"], task["state"]) == (result.id, "sync", "revoked")


def test_nothing_is_deleted_while_the_backend_is_down(app, mail):
    park(mail)
    with mock.patch.object(app.backend, "get_state", side_effect=OSError("down")):
        assert (purge(app)[0], parked(app)) == (1, 1)


def test_failing_backend_stops_the_purge_and_the_unfinished_calls_are_named(app, mail, monkeypatch):
    monkeypatch.setattr("coord_celery.commands.purge.PIECES_PURGED_MAX", 1)
    first, second = park(mail), park(mail)
    with mock.patch.object(app.backend, "store_result", side_effect=OSError("full")):
        code, output = purge(app)
    assert (code, parked(app), first.id in output, second.id in output) == (1, 1, False, True)


def test_ctrl_c_lets_the_deleted_calls_end(app, mail, monkeypatch):
    monkeypatch.setattr("coord_celery.commands.purge.PIECES_PURGED_MAX", 1)
    results, delete = [park(mail), park(mail)], Jobs.purge

    def interrupted(*arguments):
        removed = delete(*arguments)
        signal.raise_signal(signal.SIGINT)
        return removed

    monkeypatch.setattr(Jobs, "purge", interrupted)
    assert (purge(app)[0], parked(app), [result.state for result in results]) == (1, 1, ["WAITING", "REVOKED"])


@pytest.mark.parametrize(
    ("error", "text"),
    [(errors.DiskFull, "refused"), (errors.OutcomeUnknown, "given")],
)
def test_error_of_the_cluster_changes_no_result(app, mail, error, text):
    result = park(mail, task_id="given")
    with mock.patch.object(Jobs, "purge", side_effect=error("refused")):
        code, output = purge(app)
    assert (code, result.state, "given" in output) == (1, "WAITING", error is errors.OutcomeUnknown)
    assert text in output
