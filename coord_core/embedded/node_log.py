"""Passes the embedded node's log records to the program's handlers on another thread.

The node serves other processes, too.  It must not stop because a handler of this program waits, for example at a full pipe.
"""

import logging
import threading
from contextlib import suppress

from coord_core.system.spool import Spool, dropped_text

#: The name of the thread that runs the node.
NODE_THREAD = "coord-embedded"
#: The approximate size of a record without its message.
_RECORD_BYTES = 500

logger = logging.getLogger("coord.embedded")


def _handle(records: list[logging.LogRecord], dropped: int) -> None:
    with suppress(Exception):  # an error in a handler of the program must not end the log
        if dropped:
            logger.warning("%s", dropped_text(dropped))
    for record in records:
        with suppress(Exception):
            logging.getLogger(record.name).handle(record)


_spool = Spool(_handle)


def _divert(record: logging.LogRecord) -> bool:
    if threading.current_thread().name != NODE_THREAD:
        return True
    _spool.put(record, _RECORD_BYTES + len(record.getMessage()))
    return False


def divert() -> None:
    """From now on, the node's thread waits for no handler.  Idempotent."""
    for name in ("coord.server", "coord.audit", "coord.embedded"):
        logging.getLogger(name).addFilter(_divert)


def drain() -> None:
    """Give the handlers a moment to take the last records."""
    _spool.drain()
