"""One DAG publishes what it has loaded.  Another one, perhaps in another deployment, waits for that message."""

from datetime import timedelta

from airflow.sdk import DAG, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.topic import TopicPublishOperator
from coord_airflow.sensors.topic import TopicSensor

with DAG("load", schedule=None) as loading:

    @task
    def load() -> int:
        return 3

    TopicPublishOperator(task_id="tell", topic="/warehouse/loaded", key="orders", value={"table": "orders", "rows": load()})

with DAG("report", schedule=None) as reporting:
    loaded = TopicSensor(task_id="wait", topic="/warehouse/loaded", group="report", timeout=timedelta(hours=2))

    @task
    def report(offset: int) -> str:
        (message,) = CoordHook().read("/warehouse/loaded", offset)
        return f"loaded: {message.payload.decode()}"

    report(loaded.output)
