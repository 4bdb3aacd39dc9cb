"""Tasks with the default key that get a password, for the real workers and the beat of `site.py`."""

import os
import time
from pathlib import Path

from coord_celery import Limit, limited_task, singleton_task, singleton_workflow

from tests.coord_celery.watching.monitoring import incidents

PASSWORD = 'it\'s a "swordfish"'

SINGLETONS = {
    "single": {},
    "in_turn": {"scope": "running"},
    "skipping": {"scope": "running", "on_conflict": "skip"},
    "failing": {"scope": "running", "on_conflict": "fail"},
    "dirty": {"rerun_if_dirty": True},
    "replacing": {"on_duplicate": "replace"},
    "debounced": {"debounce": 3600},
    "cooling": {"cooldown": 3600},
}
LIMITED = {"limited": {"limit": 1}, "sharing": {"limits": [Limit("bank", limit=1)]}}


def declare_logins(app, directory):
    """A call with `how="hold"` runs until the directory has the file `go`."""
    app.conf.update(coord_events_topic="/celery/events", coord_events_logs=True, task_track_started=True)
    app.conf.result_backend = f"redis+socket://{directory}/redis.sock?virtual_host=1"

    def login(self, how, phrase, **more):
        with open(Path(directory, "runs"), "a") as log:
            log.write(f"{how}\n")
        while how == "hold" and not Path(directory, "go").exists():
            time.sleep(0.05)
        if how == "fail":
            raise ValueError("refused")
        if how == "retry":
            raise self.retry(countdown=0, max_retries=1)
        if how == "retry_later":
            raise self.retry(exc=OSError("down"), countdown=3600)

    for name, options in SINGLETONS.items():
        singleton_task(app, name=name, shared=False, bind=True, **options)(login)
    for name, options in LIMITED.items():
        limited_task(app, name=name, shared=False, bind=True, **options)(login)
    app.task(name="step", shared=False, bind=True)(login)

    flow = singleton_workflow(app.tasks["step"].si("end", PASSWORD) | app.tasks["single"].si("fail", PASSWORD, by="beat"), "beat")
    app.conf.beat_schedule = {
        "login": {"task": "single", "args": ("fail", PASSWORD), "kwargs": {"pin": PASSWORD}, "schedule": 86_400},
        "flow": {"task": flow.task, "kwargs": flow.kwargs, "schedule": 86_400},
    }


if "INCIDENTS_URL" in os.environ:
    app = incidents.app
    declare_logins(app, os.environ["INCIDENTS_DIRECTORY"])
