"""A slow task that checks at its end whether its deployment still leads."""

import os
import time
from pathlib import Path
from typing import Any

from airflow.sdk import DAG, task
from coord_airflow.fence import Fence
from coord_airflow.sensors.leader import LeaderSensor

from coord_core import LeadershipLost

with DAG("report", schedule=None) as dag:
    # Without a claim, the new leader does the same run.
    our_turn = LeaderSensor(task_id="our_turn", election="/airflow/leader", claim=False, mode="poke", poke_interval=1)

    @task
    def write(leads: dict[str, Any]) -> None:
        directory, site = Path(os.environ["DEMO_DIRECTORY"]), leads["member"]
        (directory / f"{site}-begins").touch()
        while not (directory / f"{site}-may-end").exists():
            time.sleep(0.1)
        try:
            Fence(leads).check()
        except LeadershipLost:
            (directory / f"{site}-was-refused").touch()
            raise
        (directory / f"{site}-wrote").touch()

    write(our_turn.output)
