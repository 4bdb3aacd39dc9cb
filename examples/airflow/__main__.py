"""`make airflow-demo`: runs two Airflow deployments with the same DAG, and kills the active one.  Takes about three minutes.

story.py    the steps              sites.py         starts and stops the deployments
dags/       the shared DAG         ../demo/play.py  runs a demo
servers.py  PostgreSQL and Redis, for --celery
config/     the cluster policy
"""

import argparse
import sys

from examples.airflow.servers import Servers
from examples.airflow.sites import Sites
from examples.airflow.story import Story
from examples.demo.play import play

OPENING = """\
Two Airflow deployments have the same DAG. With [bold]coord[/], only the active one runs it.
This demo [red]kills[/] the active deployment, and the other one takes over."""

parser = argparse.ArgumentParser(prog="python -m examples.airflow", description="Runs an active and a standby Airflow deployment.")
parser.add_argument("--celery", nargs=2, metavar=("POSTGRESQL_URL", "REDIS_URL"), help="use the CeleryExecutor with these servers")
urls = parser.parse_args().celery

sys.exit(play(OPENING, lambda: Sites(servers=Servers(*urls) if urls else None), lambda stage, show: Story(stage, show).tell()))
