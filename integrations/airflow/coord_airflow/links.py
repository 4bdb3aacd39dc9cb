"""`StatusLink`: links a task to the row of its lock, semaphore or election on the status page (`coord_airflow.plugins.page`)."""

from typing import Any
from urllib.parse import quote, urlsplit

from airflow.sdk import BaseOperator, BaseOperatorLink, Context, conf

from coord_airflow.hooks.coord import CoordHook


class StatusLink(BaseOperatorLink):
    """A link in the task's details: `operator_extra_links = (StatusLink("lock"),)`.

    `field`: the operator's attribute that holds the path of the lock, semaphore or election.

    Airflow stores the link when the task leaves its worker: when it ends, is deferred or is rescheduled.
    """

    name = "Locks and elections"

    def __init__(self, field: str) -> None:
        self._field = field

    def get_link(self, operator: Any, *, ti_key: Any) -> str:
        """Return the address, or "" if the page shows another cluster; Airflow hides empty links."""
        if operator.coord_conn_id != CoordHook.default_conn_name:
            return ""
        airflow = conf.get("api", "base_url", fallback="/").rstrip("/")
        # Airflow shows coord's page in a frame, and expects the frame's URL path after the URL of the plugin.
        return f"{airflow}/plugin/coord{urlsplit(airflow).path}/coord/#{quote(str(getattr(operator, self._field)))}"


def show_links(operator: BaseOperator, context: Context) -> None:
    """Show the links of a task that waits in its worker; Airflow would store them only when it leaves the worker."""
    ti: Any = context["ti"]
    for link in operator.operator_extra_links:
        ti.xcom_push(link.xcom_key, link.get_link(operator, ti_key=ti))
