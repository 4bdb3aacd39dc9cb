"""The headers of a message, and how complete messages are published."""

import json
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from coord_celery.brokers.connections import producer_for
from coord_celery.config.project import Project
from coord_celery.messages import headers as messages
from coord_celery.messages.headers import ParkedHeader, Reservation, Ticket
from coord_celery.pending.unticketed import UnticketedCall
from coord_celery.reservations.reservation import QueuedTask
from kombu import Queue


def test_tasks_can_be_sent_through_a_database_broker(tmp_path: Path) -> None:
    """A database broker has no publisher confirms, and refuses the option."""
    app = Celery(broker=f"sqla+sqlite:///{tmp_path}/broker.db")
    with producer_for(app) as producer:
        producer.publish({"id": "a"}, routing_key="tasks", declare=[Queue("tasks", routing_key="tasks")])
    with app.connection_for_read() as connection, connection.SimpleQueue("tasks") as queue:
        assert queue.get(timeout=60).payload == {"id": "a"}


def test_publisher_confirms_are_requested_from_rabbitmq() -> None:
    with producer_for(Celery(broker="amqp://127.0.0.1:1")) as producer:
        assert producer.connection.transport_options["confirm_publish"] is True


def test_header_names_are_unchanged_from_earlier_releases() -> None:
    """Publishers and workers of different releases understand each other."""
    names = {name: value for name, value in vars(messages).items() if name.endswith("_HEADER") or name in ("RECEIVED", "DELIVERY")}
    assert names == {
        "MESSAGE_ID_HEADER": "coord_number",
        "SCHEDULE_HEADER": "coord_schedule",
        "RESERVATION_HEADER": "coord_reservation",
        "CALL_TIME_HEADER": "coord_call_time",
        "TICKET_HEADER": "coord_order",
        "OUTBOX_HEADER": "coord_outbox",
        "PROBE_HEADER": "coord_probe",
        "WHILE_QUEUED_HEADER": "coord_while_queued",
        "DUPLICATE_EXPIRES_HEADER": "coord_duplicate_expires",
        "CONDITION_HEADER": "coord_while_reserved",
        "ATTEMPT_HEADER": "coord_attempt",
        "SPARE_HEADER": "coord_spare",
        "HELD_HEADER": "coord_held",
        "FORMER_HEADER": "coord_former",
        "REDELIVERIES_HEADER": "coord_redeliveries",
        "FUNCTION_ERRORS_HEADER": "coord_function_errors",
        "REPEATS_HEADER": "coord_repeats",
        "OUTAGE_HEADER": "coord_outage",
        "PARKED_HEADER": "coord_called",
        "JOINED_HEADER": "coord_joined",
        "OWN_ID_HEADER": "coord_own_id",
        "STAND_IN_HEADER": "coord_stands_in",
        "DUPLICATE_HEADER": "coord_duplicate_of",
        "MONITORED_HEADER": "coord_monitored",
        "PROJECT_HEADER": "coord_project",
        "PUBLISHED_HEADER": "coord_published",
        "GIVEN_ID_HEADER": "coord_given_id",
        "TENANT_HEADER": "coord_tenant",
        "SENT_HEADER": "coord_sent",
        "WINDOW_HEADER": "coord_window",
        "DEADLINE_HEADER": "coord_waits_until",
        "FOLLOWS_HEADER": "coord_follows",
        "LINE_HEADER": "coord_line",
        "ENTRY_HEADER": "coord_entry",
        "DUE_HEADER": "coord_due",
        "COMPRESSION_HEADER": "compression",
        "RECEIVED": "coord_received",
        "DELIVERY": "coord_delivery",
    }
    assert messages.resent_id("n1") == "n1-again"


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("coord_reservation", Reservation("/celery/a b/queued", 7), "7 /celery/a b/queued"),
        ("coord_called", ParkedHeader("n1", "/lock of a"), "n1 ok /lock of a"),
        ("coord_called", ParkedHeader("n1", "/lock", expired=True), "n1 expired /lock"),
    ],
)
def test_values_of_headers_stay_as_released(name: str, value: Any, text: str) -> None:
    assert value.header() == text
    assert type(value).from_headers({name: text}) == value


def test_stored_data_calls_the_message_id_number() -> None:
    queued = QueuedTask("a", Project(), message_id="n1")
    assert json.loads(queued.encode())["number"] == "n1"
    assert QueuedTask.decode(queued.encode()).message_id == "n1"


@pytest.mark.parametrize("number", ["", "x", "-1", "1.5", "²", "①"])
def test_header_with_an_invalid_number_counts_as_missing(number):
    assert Reservation.from_headers({"coord_reservation": f"{number} /a"}) is None
    assert Ticket.from_headers({"coord_order": f"{number} single /a"}) is None
    assert UnticketedCall.from_headers({"coord_window": f"{number} /a"}) is None
