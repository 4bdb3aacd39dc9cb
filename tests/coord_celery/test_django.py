"""A Django project: shared tasks, `delay_on_commit` and results in its database (django-celery-results)."""

import json
import subprocess
import sys
import uuid

import pytest

from tests.coord_celery.processes import with_our_path

pytestmark = pytest.mark.more

PROJECT = "tests.coord_celery.django_shop"


def test_tasks_of_a_django_project_run_once_at_a_time(tmp_path, broker_url, cluster):
    name = uuid.uuid4().hex[:12]
    environment = with_our_path(
        SHOP_BROKER=broker_url, SHOP_QUEUE=name, SHOP_COORD_URL=cluster.url, SHOP_NAMESPACE=name, SHOP_DIRECTORY=str(tmp_path)
    )
    log = (tmp_path / "worker.log").open("w+")
    command = [sys.executable, "-m", "celery", "-A", PROJECT, "worker", "-c", "3", "--without-mingle", "--without-gossip"]
    worker = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
    try:
        program = [sys.executable, "-m", PROJECT]
        done = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=120, check=False)
    finally:
        worker.terminate()
        worker.wait()
    log.seek(0)
    assert done.returncode == 0, done.stderr + log.read()
    results = json.loads(done.stdout)
    assert [state for state, _ in results] == ["SUCCESS"] * 3
    assert len({token for _, token in results}) == 3
