"""The settings of beat, in addition to the plugin's settings.

coord_beat_election    path of the election and of the stored schedule ("/celery/beat/" and the app's name).  Beats with the
                       same path replace each other, so two different apps need different paths
coord_beat_catch_up    what to do with missed due times: "one" (default), "skip" or "all".  The option `catch_up` of an entry
                       has priority
"""

from dataclasses import dataclass

from celery import Celery

from coord_celery.beat.due_times import CATCH_UP
from coord_celery.config.project import Project
from coord_celery.config.setting_names import misconfigured
from coord_celery.config.settings import Settings
from coord_core.client.url import ClientUrl


@dataclass(frozen=True, slots=True)
class BeatSettings:
    """The validated settings."""

    cluster: ClientUrl
    #: The identity of the app's project: its app name and its broker.
    project: Project
    path: str
    catch_up: str

    @classmethod
    def read(cls, app: Celery) -> BeatSettings:
        """Return the app's settings.  Raises `ImproperlyConfigured`, which names the invalid setting."""
        settings = Settings.read(app)
        path = app.conf.get("coord_beat_election") or f"/celery/beat/{app.main or 'celery'}"
        if not path.startswith("/") or path == "/":
            raise misconfigured(f"coord_beat_election must be a path such as /celery/beat/shop, not {path!r}", app.conf)
        catch_up = app.conf.get("coord_beat_catch_up", "one")
        if fault := catch_up_error(catch_up):
            raise misconfigured(f"coord_beat_catch_up: {fault}", app.conf)
        return cls(settings.cluster, settings.project, path.rstrip("/"), catch_up)

    @property
    def schedule(self) -> str:
        """The name of the schedule among all schedules of the cluster."""
        return f"{self.cluster.namespace}{self.path}"

    @property
    def publish_ms(self) -> int:
        """A beat publishes only while its lease has at least this much time left: a third of the TTL.

        The lease is renewed at least three times in a TTL, so it normally has two thirds left or more.
        """
        return self.cluster.ttl_ms // 3

    @property
    def transfer_pause_s(self) -> float:
        """A beat that cannot reach the broker lets another one lead at most once in this time."""
        return 2 * self.cluster.ttl_ms / 1000

    @property
    def late_ms(self) -> int:
        """With "skip", a due time is skipped only if it is older than this, which is longer than a failover takes."""
        return 4 * self.cluster.ttl_ms


def catch_up_error(value: object) -> str:
    """Return what is wrong with a value for `catch_up`; "" if it is valid."""
    return "" if value in CATCH_UP else f"it must be one of {', '.join(CATCH_UP)}, not {value!r}"
