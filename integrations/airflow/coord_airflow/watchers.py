"""Finds the asset watchers of coord's topics in a DAG, lets them follow its election, and recognizes their events."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from coord_airflow.internals import is_a
from coord_core.errors import InvalidRequest


class TopicWatcher(NamedTuple):
    name: str
    #: Name of the asset that gets the events.
    asset: str
    #: A `TopicEventTrigger`.
    trigger: Any


def topic_watchers(dag: Any) -> Iterator[TopicWatcher]:
    """Yield the topic watchers of the assets in a DAG's schedule, inlets and outlets."""
    places = [getattr(dag.timetable, "asset_condition", None)]
    for task in dag.tasks:
        places += [task.inlets, task.outlets]
    for asset in _find_assets(places):
        for watcher in asset.watchers:
            is_wrapped = is_a(type(watcher.trigger), "MessageQueueTrigger") and watcher.trigger.scheme == "coord"
            trigger = watcher.trigger.trigger if is_wrapped else watcher.trigger
            if is_a(type(trigger), "TopicEventTrigger"):
                yield TopicWatcher(watcher.name, asset.name, trigger)


def follow_election(sensor: Any) -> None:
    """Let the watchers of a sensor's DAG take messages only where the sensor passes, unless they name an election."""
    for watcher in topic_watchers(sensor.dag):
        trigger = watcher.trigger
        if trigger.election is not None:
            continue
        if not all(isinstance(text, str) and "{" not in text for text in (sensor.election, sensor.member or "")):
            problem = f"the asset watcher {watcher.name} would take messages in a standby, and cannot render {sensor.task_id}"
            raise InvalidRequest(f"{problem}: pass the election to its trigger", field="election")
        trigger.election, trigger.member = sensor.election, sensor.member
        trigger.election_conn_id = None if sensor.coord_conn_id == trigger.coord_conn_id else sensor.coord_conn_id


def has_event_of_elected_watcher(dag: Any, run: Any) -> bool:
    """Return whether a run has consumed an event of a topic watcher with an `election`.

    An event does not name its watcher, and a DAG need not define the watchers of its assets, as with `Asset.ref`.  In doubt, the
    result is True.
    """
    sources = {(event.asset.name, event.extra["payload"]["topic"]) for event in run.consumed_asset_events if _is_of_topic(event)}
    for source in sources:
        watchers = [watcher for watcher in topic_watchers(dag) if (watcher.asset, watcher.trigger.topic) == source]
        if not watchers:
            return True
        if any(watcher.trigger.election is not None for watcher in watchers):
            return True
    return False


def _find_assets(places: Iterable[Any]) -> Iterator[Any]:
    """Yield the assets, also within lists and conditions such as `a | b`."""
    from airflow.sdk import Asset, AssetAll, AssetAny

    for place in places:
        if isinstance(place, list | tuple):
            yield from _find_assets(place)
        elif isinstance(place, AssetAll | AssetAny):
            yield from _find_assets(place.objects)
        elif isinstance(place, Asset):
            yield place


def _is_of_topic(event: Any) -> bool:
    """Return whether an asset event has the form that Airflow gives to an event of a `TopicEventTrigger`."""
    payload = event.extra.get("payload")
    if not event.extra.get("from_trigger") or not isinstance(payload, Mapping):
        return False
    return payload.keys() == {"topic", "start", "end"} and isinstance(payload["topic"], str)
