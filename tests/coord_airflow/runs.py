"""`Api` and `Run`: start, watch, clear and fail the DAG runs of a whole Airflow, as users do."""

import json
from collections.abc import Callable
from datetime import datetime
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from tests.support.waiting import until

_TIMEOUT_S = 240.0


def poll_slowly(condition: Callable[[], bool], what: str) -> None:
    """Wait until a condition is true.  It checks rarely, so that Airflow has time for the tasks."""
    until(condition, what, timeout_s=_TIMEOUT_S, poll_s=0.5)


class Run:
    def __init__(self, api: Api, dag_id: str, run_id: str) -> None:
        self._api = api
        self._dag = f"/api/v2/dags/{dag_id}"
        self.dag_id, self.run_id = dag_id, run_id

    def states(self) -> dict[str, str]:
        """Return the state of each task."""
        return {task["task_id"]: task["state"] for task in self.tasks()}

    def tasks(self) -> list[dict[str, Any]]:
        return self._api.call("GET", f"{self._dag}/dagRuns/{self.run_id}/taskInstances")["task_instances"]

    def state(self) -> str:
        return self._api.call("GET", f"{self._dag}/dagRuns/{self.run_id}")["state"]

    def wait(self, state: str = "success") -> None:
        try:
            poll_slowly(lambda: self.state() == state, f"the run of {self.dag_id} is a {state}")
        except AssertionError as error:
            error.add_note(f"it is {self.state()}, with the tasks {self.states()}")
            raise

    def clear(self, task_id: str) -> None:
        """Clear a task and all tasks after it."""
        self.clear_tasks(task_ids=[task_id], include_downstream=True, only_failed=False)

    def clear_tasks(self, **which: Any) -> None:
        """Clear the tasks that Airflow's API selects with these arguments."""
        self._api.call("POST", f"{self._dag}/clearTaskInstances", {"dag_run_id": self.run_id, **which, "dry_run": False})

    def clear_all(self) -> None:
        """Clear the whole run."""
        self._api.call("POST", f"{self._dag}/dagRuns/{self.run_id}/clear", {"dry_run": False})

    def mark(self, task_id: str, state: str) -> None:
        self._api.call("PATCH", f"{self._dag}/dagRuns/{self.run_id}/taskInstances/{task_id}", {"new_state": state})

    def mark_all(self, state: str) -> None:
        """Mark the whole run."""
        self._api.call("PATCH", f"{self._dag}/dagRuns/{self.run_id}", {"state": state})

    def delete(self) -> None:
        self._api.call("DELETE", f"{self._dag}/dagRuns/{self.run_id}")


class Api:
    """Calls the api-server at `url`, as the web interface does."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._headers = {"Content-Type": "application/json"}
        self._headers["Authorization"] = f"Bearer {self.call('GET', '/auth/token')['access_token']}"

    def run(self, dag_id: str, **conf: Any) -> Run:
        """Wait until Airflow has parsed the DAG, then start a run."""
        poll_slowly(lambda: self.has_parsed(dag_id), f"{dag_id} was read")
        body = {"logical_date": None, "conf": conf}
        return Run(self, dag_id, self.call("POST", f"/api/v2/dags/{dag_id}/dagRuns", body)["dag_run_id"])

    def scheduled_run(self, dag_id: str) -> Run:
        """Wait for the only run of a DAG."""
        poll_slowly(lambda: self.has_parsed(dag_id) and self.runs(dag_id), f"{dag_id} has a run")
        [run] = self.runs(dag_id)
        return run

    def runs(self, dag_id: str) -> list[Run]:
        return [Run(self, dag_id, run["dag_run_id"]) for run in self.call("GET", f"/api/v2/dags/{dag_id}/dagRuns")["dag_runs"]]

    def backfill(self, dag_id: str, day: str) -> Run:
        """Start the first backfill of a daily DAG, for one day."""
        self.call("POST", "/api/v2/backfills", {"dag_id": dag_id, "from_date": f"{day}T00:00:00Z", "to_date": f"{day}T01:00:00Z"})
        [run] = [run for run in self.runs(dag_id) if run.run_id.startswith("backfill")]
        return run

    def next_run_time(self, dag_id: str) -> datetime:
        return datetime.fromisoformat(self.call("GET", f"/api/v2/dags/{dag_id}")["next_dagrun_run_after"])

    def call(self, method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        with urlopen(Request(self._url + path, data, self._headers, method=method), timeout=60) as answer:
            text = answer.read()
            return json.loads(text) if text else None

    def status_page(self) -> str:
        with urlopen(Request(f"{self._url}/coord/", headers=self._headers), timeout=60) as answer:
            return answer.read().decode()

    def pause(self, dag_id: str, is_paused: bool = True) -> None:
        self.call("PATCH", f"/api/v2/dags/{dag_id}", {"is_paused": is_paused})

    def parse_again(self, dag_id: str) -> None:
        """Ask Airflow to parse the DAG's file soon."""
        self.call("PUT", f"/api/v2/parseDagFile/{self.call('GET', f'/api/v2/dags/{dag_id}')['file_token']}")

    def task_ids(self, dag_id: str) -> set[str]:
        """Return the tasks of the DAG's latest version."""
        return {task["task_id"] for task in self.call("GET", f"/api/v2/dags/{dag_id}/tasks")["tasks"]}

    def has_parsed(self, dag_id: str) -> bool:
        try:
            self.call("GET", f"/api/v2/dags/{dag_id}")
        except HTTPError as error:
            if error.code != 404:
                raise
            return False
        return True
