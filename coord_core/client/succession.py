"""`Succession`: gives a client a new `Core` in a forked child, and after its event loop was closed (ADR 96).

What was held stays with the former `Core`, which refuses to work.  No `Core` refers to its successor, so an object that the program
has kept from its first event loop does not keep those of all later loops alive.
"""

import logging

from coord_core.client.core import Core
from coord_core.client.runtime.registrations import listed
from coord_core.system import forks

logger = logging.getLogger("coord.client")


class Succession:
    """The cores of one client, of which only the latest one is kept."""

    def __init__(self, first: Core) -> None:
        self.latest = first

    def current(self) -> Core:
        """Return the core to use now.  If there can be no successor, that is the former one, which refuses to work."""
        if self.latest.needs_successor():
            with forks.lock():
                if self.latest.needs_successor():
                    self._replace_latest()
        return self.latest

    def close_when_idle(self) -> None:
        self.latest.close_when_idle()

    def _replace_latest(self) -> None:
        # Log last, because a log handler may use this client.
        former = self.latest
        self.latest = former.make_successor()
        if former.is_inherited():
            _leave_to_parent(former)
        else:
            _end_with_loop(former)


def _leave_to_parent(former: Core) -> None:
    forks.keep(former)
    if names := former.registrations.names():
        logger.warning(
            "what was registered before the fork runs only in the parent process: %s. If this process needs it, register it after "
            "the fork, as in gunicorn's post_worker_init hook",
            listed(names),
        )


def _end_with_loop(former: Core) -> None:
    if lost := former.end_with_loop():
        logger.warning(
            "the async client's event loop was closed, and this was lost with it: %s. Others may have to wait up to %g s for its "
            "session to expire. Release or close these before the loop ends, and acquire or register them again on the next one",
            listed(lost),
            former.session.ttl,
        )
