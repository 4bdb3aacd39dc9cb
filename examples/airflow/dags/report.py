"""The DAG of both deployments.  Because of their cluster policy, only the one that leads writes the report of an interval."""

import json
import os
from datetime import datetime
from pathlib import Path
from typing import Any

from airflow.sdk import DAG, task

with DAG("report", schedule=None) as dag:  # the demo starts the runs; a real DAG has "@hourly"

    @task
    def write(logical_date: datetime, ti: Any = None) -> None:
        """Append one line per report.  The demo checks this file, not the task states in Airflow."""
        leads = ti.xcom_pull("coord_leader")  # the output of the policy's sensor
        line = {"interval": logical_date.isoformat(), "site": leads["member"], "epoch": leads["epoch"]}
        with (Path(os.environ["DEMO_DIRECTORY"]) / "reports").open("a") as reports:
            reports.write(json.dumps(line) + "\n")

    write()
