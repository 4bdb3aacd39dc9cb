"""Migration of a Django project from django-celery-beat: the warning, and the steps in the manual."""

import json
import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.manual import PAGES
from tests.coord_celery.processes import with_our_path
from tests.docs.pages import blocks_of
from tests.support.waiting import until

pytestmark = [
    pytest.mark.more,
    pytest.mark.skipif(not find_spec("django_celery_beat"), reason="needs django-celery-beat: see constraints/dev.in"),
    pytest.mark.skipif(not find_spec("ephem"), reason="needs ephem, which has no wheel for Python 3.15"),
]

SETTINGS = """
SECRET_KEY = "of a test"
INSTALLED_APPS = ["django_celery_beat"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
CELERY_BROKER_URL = "memory://"
CELERY_TIMEZONE = "UTC"
CELERY_BEAT_SCHEDULE = {"configured": {"task": "shop.ping", "schedule": 3600}}
"""

SHOP = """
from celery import Celery
from coord_celery.beat import django_entries

django_entries.CHECK_INTERVAL_S = 0.1
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
"""

FILL = """
from datetime import UTC, datetime
from django.core.management import call_command
from django_celery_beat.models import *

call_command("migrate", verbosity=0)
hourly = IntervalSchedule.objects.create(every=1, period="hours")
tokyo = CrontabSchedule.objects.create(minute="5", hour="9", day_of_week="mon-fri", month_of_year="3", timezone="Asia/Tokyo")
past, future = datetime(2020, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)
for name, fields in {
    "configured": {"interval": hourly, "enabled": False},
    "celery.backend_cleanup": {"interval": hourly},
    "often": {
        "interval": IntervalSchedule.objects.create(every=1, period="seconds"),
        **{"args": "[7]", "kwargs": '{"a": 1}', "queue": "slow", "priority": 0, "headers": '{"b": 2}', "expire_seconds": 30},
    },
    "open": {"crontab": tokyo, "expires": future},
    "sunset": {"solar": SolarSchedule.objects.create(event="sunset", latitude=52.5, longitude=13.4)},
    "later": {"clocked": ClockedSchedule.objects.create(clocked_time=future), "one_off": True},
    "over": {"clocked": ClockedSchedule.objects.create(clocked_time=past), "one_off": True, "enabled": False},
    "paused": {"interval": hourly, "enabled": False, "start_time": future},
}.items():
    PeriodicTask.objects.create(name=name, task="shop.ping", **fields)
"""

SHOW = """
import json
from coord_celery import BeatEntries
from coord_celery.beat.entries import entry_map
from coord_celery.beat.settings import BeatSettings
from django_celery_beat.models import *
from shop import app

listed = {entry.name: [entry.schedule, entry.enabled] for entry in BeatEntries(app).list()}
print(json.dumps([listed, entry_map(app.coord_link.client(), BeatSettings.read(app)).rows()], default=str))
PeriodicTask.objects.create(name="new", task="shop.ping", interval=IntervalSchedule.objects.first())
"""


@pytest.mark.slow
def test_beat_warns_of_periodic_tasks_until_they_are_moved(tmp_path, cluster):
    """The beat also notices a periodic task that is created while it runs."""
    (script,) = (block for block in blocks_of((PAGES / "beat.md").read_text()) if block.title == "move_entries.py")
    (tmp_path / script.title).write_text(script.text)
    (tmp_path / "settings.py").write_text(f'{SETTINGS}CELERY_COORD_URL = "{url_of_new_namespace(cluster)}"')
    (tmp_path / "shop.py").write_text(SHOP)
    place = {"cwd": tmp_path, "env": with_our_path(DJANGO_SETTINGS_MODULE="settings")}

    def shell(code):
        command = [sys.executable, "-m", "django", "shell", "-v", "0", "-c", code]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, **place).stdout

    shell(FILL)
    log = tmp_path / "beat.log"
    log.touch()
    beat = subprocess.Popen([sys.executable, "-m", "celery", "-A", "shop", "beat", "-S", "coord", "-l", "info", "-f", log], **place)
    try:
        until(lambda: "ignores: later, often, open, sunset;" in log.read_text(), "the beat warns")
        assert shell("import move_entries") == "not moved: over: the entry 'over' would never run: its time has passed\n"
        until(lambda: "sending often" in log.read_text(), "a moved entry is published")
        listed, rows = json.loads(shell(SHOW))
        until(lambda: "ignores: new;" in log.read_text(), "the beat warns only of the new task")
    finally:
        beat.terminate()
        beat.wait()
    assert log.read_text().count("ignores: later, often, open, sunset;") == 1
    assert "ERROR" not in log.read_text()
    listed.pop("celery.backend_cleanup", None)
    assert listed == {
        "configured": ["every 3600", False],
        "later": ["at 2100-01-01T00:00:00+00:00 once", True],
        "often": ["every 1", True],
        "open": ["crontab 5 9 * 3 mon-fri until 2100-01-01T00:00:00+00:00", True],
        "paused": ["every 3600 from 2100-01-01T00:00:00+00:00", False],
        "sunset": ["solar sunset 52.5 13.4", True],
    }
    assert rows["open"]["entry"]["timezone"] == "Asia/Tokyo"
    options = {"queue": "slow", "priority": 0, "headers": {"b": 2}, "expires": 30}
    assert [rows["often"][field] for field in ("args", "kwargs", "options")] == [[7], {"a": 1}, options]
