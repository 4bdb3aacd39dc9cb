"""The tests of a project never reach its real servers, and messages name settings as the project writes them."""

import os
import uuid

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from coord_celery import init_app, singleton_task
from coord_celery.beat.settings import BeatSettings
from coord_celery.config.settings import Settings
from coord_celery.definition.call_key import tenant_function
from coord_celery.events.settings import EventsSettings
from coord_celery.messages.signing import Keyring
from coord_celery.testing import without_servers

NAMESPACES = [None, "CELERY", "JOBS", "jobs"]


def project(namespace, **settings):
    app = Celery("shop", set_as_current=False)
    app.config_from_object({named(namespace, name): value for name, value in settings.items()}, namespace=namespace)
    return init_app(app)


def named(namespace, name):
    return name if namespace is None else f"{namespace}_{name.upper() if namespace.isupper() else name}"


@pytest.fixture
def real(tmp_path):
    """Return the settings of a project whose servers are files in `tmp_path / "real"`."""
    (folder := tmp_path / "real").mkdir()
    return {
        "broker_url": "filesystem://",
        "broker_transport_options": dict.fromkeys(["data_folder_in", "data_folder_out", "control_folder"], str(folder)),
        "result_backend": f"file://{folder}",
        "coord_url": f"coord+embedded://{folder}/coord",
        "task_default_queue": uuid.uuid4().hex,
    }


def work(account): ...


@pytest.mark.quick(4)
@pytest.mark.parametrize("namespace", NAMESPACES)
@pytest.mark.parametrize("variable", ["OTHER", "CELERY_BROKER_URL", "CELERY_BROKER_WRITE_URL"])
def test_without_servers_helper_does_not_use_the_projects_real_servers(real, tmp_path, namespace, variable, monkeypatch):
    monkeypatch.setenv(variable, real["broker_url"])
    app = project(namespace, **real, broker_read_url=real["broker_url"])
    task = singleton_task(app, shared=False)(work)
    before = app.backend, app.producer_pool, app.coord_link.settings.url
    with without_servers(app):
        first = task.delay(7)
        assert task.delay(7).id == first.id
        app.backend.mark_as_done(first.id, None)
        with app.connection_for_read() as connection:
            assert connection.SimpleQueue(real["task_default_queue"]).qsize() == 1
    assert list((tmp_path / "real").iterdir()) == []
    assert (app.backend, app.producer_pool, app.coord_link.settings.url) == before
    assert (app.conf.broker_url, os.environ[variable]) == (real["broker_url"], real["broker_url"])


@pytest.mark.parametrize("namespace", [None, "CELERY"])
@pytest.mark.parametrize("is_updated", [False, True])
def test_tasks_are_queued_in_a_project_whose_tasks_are_eager(real, namespace, is_updated):
    app = project(namespace, **real, **({} if is_updated else {"task_always_eager": True}))
    if is_updated:
        app.conf.task_always_eager = True
    task = singleton_task(app, shared=False)(work)
    with without_servers(app):
        first = task.delay(7)
        assert (first.state, task.delay(7).id) == ("PENDING", first.id)
    assert task.delay(7).state == "SUCCESS"


def test_each_test_starts_with_an_empty_task_queue(real):
    app = project("CELERY", **real)
    task = singleton_task(app, shared=False)(work)
    for _ in range(2):
        with without_servers(app), app.connection_for_read() as connection:
            queue = connection.SimpleQueue(real["task_default_queue"])
            assert queue.qsize() == 0
            task.delay(7)
            assert queue.qsize() == 1


@pytest.mark.parametrize("namespace", [None, "CELERY"])
@pytest.mark.parametrize("variable", ["OTHER", "CELERY_BROKER_URL"])
@pytest.mark.parametrize("is_loaded", [False, True])
def test_updated_settings_take_effect_or_raise_an_error(real, tmp_path, coord, namespace, variable, is_loaded, monkeypatch):
    monkeypatch.setenv(variable, real["broker_url"])
    app = project(namespace, **real)
    task = singleton_task(app, shared=False)(work)
    if is_loaded:
        assert app.coord_link.settings.url == real["coord_url"]
    app.conf.update(broker_url="memory://", result_backend="cache+memory://", coord_url=coord.url)
    if variable == "OTHER":
        assert task.delay(7).id == task.delay(7).id
        app.coord_link.close()
    else:
        with pytest.raises(
            ImproperlyConfigured, match=r"has no effect, because Celery prefers .*CELERY_BROKER_URL.*without_servers"
        ):
            task.delay(7)
    assert list((tmp_path / "real").iterdir()) == []


def test_environment_may_override_the_broker_given_to_the_constructor(real, monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", real["broker_url"])
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.coord_url = real["coord_url"]
    assert Settings.read(app).url == real["coord_url"]


def test_url_is_read_again_if_the_projects_settings_change():
    """As with Django's `override_settings`."""
    settings = {"CELERY_COORD_URL": "coord://h1/a", "CELERY_BROKER_URL": "memory://"}
    app = init_app(Celery("shop", set_as_current=False))
    app.config_from_object(settings, namespace="CELERY")
    assert app.coord_link.settings is app.coord_link.settings
    settings["CELERY_COORD_URL"] = "coord://h1/b"
    assert app.coord_link.settings.namespace == "/b"


@pytest.mark.parametrize("namespace", NAMESPACES)
@pytest.mark.parametrize(
    ("read", "name", "value"),
    [
        (Settings.read, "coord_url", None),
        (Settings.read, "coord_url", "redis://h1"),
        (Settings.read, "coord_session_ttl", "soon"),
        (Settings.read, "coord_lease_margin", 60),
        (Settings.read, "coord_hash_keys", "false"),
        (BeatSettings.read, "coord_beat_election", "coord_beat"),
        (BeatSettings.read, "coord_beat_catch_up", "some"),
        (EventsSettings.demand, "coord_events_topic", None),
        (EventsSettings.read, "coord_events_durability", "never"),
        (EventsSettings.read, "coord_events_buffer", 0),
        (Keyring.read, "coord_signing_key_file", "/nowhere/keys"),
        (tenant_function, "coord_key_prefix", 7),
    ],
)
def test_error_names_the_setting_as_the_project_writes_it(namespace, read, name, value):
    app = project(namespace, **{"broker_url": "memory://", "coord_url": "coord://h1", "coord_events_topic": "/events", name: value})
    with pytest.raises(ImproperlyConfigured, match=f"^coord: {named(namespace, name)}") as raised:
        read(app)
    assert "coord_" not in str(value) or value in str(raised.value), "values stay as they are"


def test_error_names_a_setting_as_the_program_spelled_it():
    app = project("CELERY", broker_url="memory://", coord_url="coord://h1")
    app.conf.coord_session_ttl = "soon"
    with pytest.raises(ImproperlyConfigured, match="coord: coord_session_ttl must be"):
        Settings.read(app)
