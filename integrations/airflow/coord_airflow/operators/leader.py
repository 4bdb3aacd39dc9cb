"""`ResignOperator`: ends the leadership of a DAG run or a task."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from airflow.sdk import Context

from coord_airflow.runs.lease import is_end_remembered, remember_end
from coord_airflow.section_end import SectionEnd
from coord_airflow.session import QUARANTINE_S, Seconds, output
from coord_airflow.templates import template
from coord_core.errors import LeadershipLost

if TYPE_CHECKING:
    from coord_core import Client


class ResignOperator(SectionEnd):
    """Ends the leadership of a DAG run or a task, so that the next candidate can lead.

        first = LeaderSensor(task_id="first", election="/refresh", scope="dag_run", on_not_leader="skip")
        resign = ResignOperator(task_id="resign", leads=first.output).as_teardown(setups=first)
        first >> refresh() >> resign

    `leads`: the output of a `LeaderSensor` with `scope="dag_run"` or `scope="task"`.

    `quarantine`: seconds for which the leadership continues if the process of a task before this one may still be running, as in
    `ReleaseLockOperator`.

    Raises `LeadershipLost` if the leadership ended earlier: then another candidate may have led while the tasks were running.
    """

    _releases = "election"
    template_fields: Sequence[str] = ("leads",)

    def __init__(self, *, leads: Any, quarantine: Seconds = QUARANTINE_S, **kwargs: Any) -> None:
        super().__init__(quarantine=quarantine, **kwargs)
        self.leads = template("leads", leads, self)

    def execute(self, context: Context) -> None:
        if output(self.leads, "leads", has="election")["session"] is None:
            raise ValueError(
                f"the deployment {self.leads['member']} leads, so only its agent can resign: remove {self.task_id}, or give the"
                ' LeaderSensor scope="dag_run" or "task"'
            )
        self._end_section(context, self.leads)

    def _end(self, client: Client, quarantine: float) -> None:
        election, epoch = self.leads["election"], self.leads["epoch"]
        if client.election(election).enter().epoch == epoch:
            remember_end(client, self.leads)
            if quarantine:
                client.hand_off(quarantine)
            # Without a quarantine, the leadership ends when the client closes its session.
        elif not is_end_remembered(client, self.leads):
            raise LeadershipLost(
                f"the leadership of {election} in epoch {epoch} ended before this task could resign;"
                " another candidate may have led in the meantime",
                epoch=epoch,
            )
