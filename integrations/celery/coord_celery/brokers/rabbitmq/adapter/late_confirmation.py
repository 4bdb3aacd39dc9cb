"""`LateConfirmation`: waits in the background for a confirmation that RabbitMQ has not sent in time.

A quorum queue without a majority confirms nothing, and may deliver each attempt when it is back.  So a message is not published
again while its connection works.
"""

from typing import Any


class LateConfirmation:
    """Takes over a producer whose last message is not confirmed.  Its connection must publish nothing else."""

    def __init__(self, producer: Any) -> None:
        self._client = producer.connection.connection
        #: None: RabbitMQ has not answered yet.  False: it has rejected the message, or the connection is broken.
        self._is_confirmed: bool | None = None
        events = producer.channel.events
        events["basic_ack"].add(lambda *_: self._record(is_confirmed=True))
        events["basic_nack"].add(lambda *_: self._record(is_confirmed=False))

    def is_broker_up(self) -> bool:
        """Return whether RabbitMQ answers other requests on this connection."""
        try:
            self._client.channel().close()
        except Exception:  # noqa: BLE001 - whatever the error, the connection is useless
            return False
        return True

    def poll(self) -> bool | None:
        """Return whether RabbitMQ has taken the message; None if it has not answered yet.  Does not wait."""
        try:
            while self._is_confirmed is None:
                self._client.drain_events(timeout=0)
        except TimeoutError:
            pass
        except Exception:  # noqa: BLE001 - a returned message, or a closed channel or connection
            self._is_confirmed = False
        return self._is_confirmed

    def _record(self, *, is_confirmed: bool) -> None:
        self._is_confirmed = is_confirmed
