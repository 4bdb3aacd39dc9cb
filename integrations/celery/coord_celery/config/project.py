"""The project that an app belongs to.  Several projects can use one cluster, and by mistake the same namespace.

Then tasks with the same name and key have the same lock, so they exclude each other.  But a task of another project does other
work: no call counts as its duplicate, and no task is skipped, joined or refused because of it.  A task can only wait for it.

A project is known by its broker and its app's name.  Two projects differ if they use different databases or virtual hosts, or if
both the broker's host and the app's name differ: the same broker is often spelled in two ways, and a web process may give its app
another name than the worker's.  An unknown part is no difference.

Other processes see the project of a lock's holder as part of its host, such as "web1 shop@redis1:6379/13".  A holder or a stored
reservation that names no project belongs to every project.  If no path of a run's locks has the name of its task, the host has
that, too: "web1 shop.export shop@redis1:6379/13".
"""

import logging
import socket
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any
from urllib.parse import parse_qs, quote, unquote

from celery import Celery

from coord_celery.config.setting_names import with_real_names
from coord_core.config.values import is_loopback
from coord_core.protocol.base import Owner

logger = logging.getLogger("coord.celery")

#: Maximum length of each part of a project's identity.  The identity is sent in a client's host name, which has at most 255 bytes.
_PART_MAX = 60
_HOST_BYTES_MAX = 255

#: Transport options that separate projects in one database.
_PREFIX_OPTIONS = ("global_keyprefix", "queue_name_prefix")


@dataclass(frozen=True)
class Project:
    """A project.  Each part is "" if it is not known.

    str(Project.of(app)) == "shop@redis1:6379/13"
    """

    app: str = ""
    #: Host and port of the broker.
    broker: str = ""
    #: Database or virtual host, with the prefix of all keys or queues.
    database: str = ""

    def __str__(self) -> str:
        return self.text

    @cached_property
    def text(self) -> str:
        """The project as the cluster stores it; `parse` reads it."""
        return f"{self.app}@{self.broker}/{self.database}"

    @classmethod
    def of(cls, app: Celery) -> Project:
        """Return the project of an app.  Opens no connection."""
        name = "" if app.main == "__main__" else _quote_part(app.main)
        try:
            connection = app.connection_for_write()
        except ImportError:  # the broker's library is missing, and not needed to inspect the cluster
            return cls(name)
        return cls(name, _quote_part(_address(connection)), _quote_part(_database(connection)))

    @classmethod
    def parse(cls, text: Any) -> Project:
        """Return the project from its text; an unknown project if the text is invalid."""
        app, at, rest = text.partition("@") if isinstance(text, str) else ("", "", "")
        broker, slash, database = rest.partition("/")
        return cls(app, broker, database) if at and slash else cls()

    @classmethod
    def of_owner(cls, owner: Owner) -> Project:
        """Return the project of the process that holds a lock."""
        _, _, rest = owner.host.partition(" ")
        return cls.parse(rest.rpartition(" ")[2])

    @property
    def name(self) -> str:
        """The parts that all processes of the project spell in the same way."""
        return f"{self.app}/{self.database}"

    @property
    def machine(self) -> str:
        """The host name that a process of this project reports to the cluster."""
        return f"{socket.gethostname()[:_PART_MAX]} {self}"

    def is_other(self, project: Project) -> bool:
        """As `differs_from`, for the project of a task with the same name.  Logs a warning once for each project."""
        if self.differs_from(project):
            _warn_of_shared_namespace(self, project)
            return True
        return False

    def is_same(self, project: Project) -> bool:
        """Return whether this is known to be the same project."""
        return bool(self.database and project.database) and not self.differs_from(project)

    def differs_from(self, project: Project) -> bool:
        """Return whether this is known to be another project."""
        if _differ(self.database, project.database):
            return True
        return _differ(self.broker, project.broker) and _differ(self.app, project.app)


def host_with_task(host: str, task_name: str) -> str:
    """Add the name of a task to a `Project.machine`, if it fits."""
    named = host.replace(" ", f" {quote(task_name, safe='')} ", 1)
    return named if len(named.encode()) <= _HOST_BYTES_MAX else host


def task_of_owner(owner: Owner) -> str:
    """Return the name that `host_with_task` has added; "" if there is none."""
    _, _, rest = owner.host.partition(" ")
    return unquote(rest.rpartition(" ")[0])


def _differ(one: str, other: str) -> bool:
    return bool(one and other) and one != other


@cache
def _warn_of_shared_namespace(own: Project, other: Project) -> None:
    """Log a warning, once for each project."""
    logger.warning(
        "the project %s uses the same namespace of the coord cluster as this one (%s), and has a task with the same name: these"
        " tasks wait for each other; to run them side by side, set %s to another name in one of the projects",
        other,
        own,
        with_real_names("coord_namespace"),
    )


def _quote_part(text: Any) -> str:
    return quote(str(text or ""), safe="*+:,=")[:_PART_MAX]


def _address(connection: Any) -> str:
    """Return host and port of the broker; "" for a socket, because the same broker can have a port, too."""
    host = str(connection.hostname or "localhost").lower()
    if "://" in host:  # the broker's address is a socket or a file, not a host
        return ""
    return f"{'localhost' if is_loopback(host) else host}:{connection.port or connection.get_transport_cls().default_port or ''}"


def _database(connection: Any) -> str:
    name = connection.virtual_host or "/"
    if str(connection.transport_cls).startswith(("redis", "sentinel")):
        # Kombu reads the database of a socket from its URL, and uses database 0 by default.
        of_socket = parse_qs(str(connection.hostname).partition("?")[2]).get("virtual_host", ["0"])[0]
        name = name.strip("/") or of_socket
    options = connection.transport_options
    return ":".join([name, *(str(options[prefix]) for prefix in _PREFIX_OPTIONS if options.get(prefix))])
