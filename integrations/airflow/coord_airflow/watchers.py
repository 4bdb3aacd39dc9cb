"""Finds the asset watchers of coord's topics in a DAG, and recognizes their events."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from coord_airflow.internals import is_a


class TopicWatcher(NamedTuple):
    name: str
    #: Name of the asset that gets the events.
    asset: str
    topic: str | None
    election: str | None


def topic_watchers(dag: Any) -> Iterator[TopicWatcher]:
    """Yield the topic watchers of the assets in a DAG's schedule, inlets and outlets."""
    places = [getattr(dag.timetable, "asset_condition", None)]
    for task in dag.tasks:
        places += [task.inlets, task.outlets]
    for asset in _find_assets(places):
        for watcher in asset.watchers:
            arguments = _topic_arguments(watcher.trigger)
            if arguments is not None:
                yield TopicWatcher(watcher.name, asset.name, arguments.get("topic"), arguments.get("election"))


def has_event_of_elected_watcher(dag: Any, run: Any) -> bool:
    """Return whether a run has consumed an event of a topic watcher with an `election`.

    An event does not name its watcher, and a DAG need not define the watchers of its assets, as with `Asset.ref`.  In doubt, the
    result is True.
    """
    sources = {(event.asset.name, event.extra["payload"]["topic"]) for event in run.consumed_asset_events if _is_of_topic(event)}
    for source in sources:
        watchers = [watcher for watcher in topic_watchers(dag) if (watcher.asset, watcher.topic) == source]
        if not watchers:
            return True
        if any(watcher.election is not None for watcher in watchers):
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


def _topic_arguments(trigger: Any) -> Mapping[str, Any] | None:
    """Return the arguments of a trigger that watches a topic, or None for another trigger."""
    if is_a(type(trigger), "MessageQueueTrigger") and trigger.scheme == "coord":
        return dict(trigger.kwargs)
    if is_a(type(trigger), "TopicEventTrigger"):
        return dict(vars(trigger))
    return None


def _is_of_topic(event: Any) -> bool:
    """Return whether an asset event has the form that Airflow gives to an event of a `TopicEventTrigger`."""
    payload = event.extra.get("payload")
    if not event.extra.get("from_trigger") or not isinstance(payload, Mapping):
        return False
    return payload.keys() == {"topic", "start", "end"} and isinstance(payload["topic"], str)
