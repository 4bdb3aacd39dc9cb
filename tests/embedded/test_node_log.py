"""The embedded node does not wait for the log handlers of its program."""

import logging
import threading

import coord_core
from tests.support.waiting import until


def test_node_serves_while_a_handler_blocks(url, caplog) -> None:
    may_write = threading.Event()
    caplog.set_level(logging.INFO, "coord.server")
    handler = logging.Handler()
    handler.emit = lambda _: may_write.wait()
    logging.getLogger("coord.server").addHandler(handler)
    with coord_core.connect(url) as client:
        try:
            assert client.lock("/job").acquire()
        finally:
            may_write.set()
            logging.getLogger("coord.server").removeHandler(handler)
        until(lambda: "listens" in caplog.text, "the node's records")
