"""Requests to an etcd that fail, are repeated or arrive late, and owners that end between two requests."""

import pytest

from coord_core.errors import StorageFailed, Unavailable
from coord_core.storage.api import Batch
from coord_core.storage.engine.etcd import writer as etcd_writer
from coord_core.storage.engine.etcd.client import TxnResponse
from coord_core.storage.engine.etcd.storage import EtcdStorage
from coord_core.storage.snapshots import Staging
from coord_core.types import LogIndex
from tests.storage.engine.etcd_storages import Open, own
from tests.storage.sample_data import BOOTSTRAP, INITIAL_HARD_STATE, content, entries, state
from tests.storage.staging import pieces, published, staged
from tests.storage.topic_records import held, records
from tests.support.databases.servers import new_schema


@pytest.fixture(params=["in memory", pytest.param("real", marks=pytest.mark.slow)])
def url(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL of an empty prefix in an etcd.  The request size limit is lowered."""
    monkeypatch.setattr(etcd_writer, "REQUEST_BYTES_MAX", 60_000)
    monkeypatch.setattr(etcd_writer, "PART_BYTES", 40_000)
    is_real = request.param == "real"
    return new_schema(request.getfixturevalue("etcd_server").url if is_real else request.getfixturevalue("etcd_in_memory"))


#: Entries that need several requests.
LARGE = entries(22, 4, size=30_000)
DATA = pieces(1, 3)


def large_batch() -> Batch:
    publish, added = published(1, DATA, 20, 15), records(0, 40, size=2_000)
    return Batch(LARGE, state(2), publish=publish, records=added, records_index=LogIndex(20))


def prepare_large_batch(storage: EtcdStorage) -> EtcdStorage:
    """Write what the large batch needs."""
    own(storage).write(Batch(entries(2, 20)))
    storage.write(staged(1, DATA))
    return storage


class ResponseDropper:
    """Lets the owner's requests to the etcd fail after they were executed, and repeats them later."""

    def __init__(self, storage: EtcdStorage) -> None:
        self._txn = storage._link.txn
        self.late: list[tuple[object, ...]] = []
        #: For each of the next requests: whether its response is lost.
        self.plan: list[bool] = []
        storage._link.txn = self.txn  # type: ignore[method-assign]

    def txn(self, *request: object) -> TxnResponse:
        answer = self._txn(*request)  # type: ignore[arg-type]
        if self.plan and self.plan.pop(0):
            self.late.append(request)
            raise Unavailable("the answer was lost")
        return answer

    def repeat(self) -> None:
        """Send the requests again whose responses were lost."""
        for request in self.late:
            assert not self._txn(*request).succeeded  # type: ignore[arg-type]


@pytest.mark.parametrize("lost", range(4))
def test_write_whose_response_was_lost_is_applied_once(url: str, open_etcd: Open, lost: int) -> None:
    """The response to any of its requests may be lost.  A duplicate request that arrives much later changes nothing."""
    storage = prepare_large_batch(open_etcd(url))
    losing = ResponseDropper(storage)
    losing.plan = [number == lost for number in range(4)]
    storage.write(large_batch())
    storage.write(Batch(entries(26, 1)))
    losing.repeat()
    assert len(losing.late) == 1
    assert content(own(open_etcd(url), "n2")) == (state(2), entries(16, 6) + LARGE + entries(26, 1))


def test_old_snapshots_are_deleted_even_if_the_active_node_is_never_idle(url: str, open_etcd: Open) -> None:
    """They would use up the quota of the etcd."""
    storage = own(open_etcd(url))
    for staging in range(1, 10):
        storage.write(staged(staging, pieces(staging)))
        storage.write(Batch(discard=[Staging(staging)]))
    assert storage._writer is not None
    assert storage._writer.leftovers == [9]


@pytest.mark.parametrize("sent", range(4))
def test_batch_interrupted_between_its_requests_has_no_effect(url: str, open_etcd: Open, sent: int) -> None:
    """The owner ends after some of the requests.  The next one stores other entries in their place."""
    storage, left = prepare_large_batch(open_etcd(url)), [True] * sent
    txn = storage._link.txn

    def until_killed(*request: object) -> TxnResponse:
        if not left:
            raise StorageFailed("killed by the test")
        left.pop()
        return txn(*request)  # type: ignore[arg-type]

    storage._link.txn = until_killed  # type: ignore[method-assign]
    with pytest.raises(StorageFailed, match="killed"):
        storage.write(large_batch())
    successor = own(open_etcd(url), "n2")
    assert content(successor) == (INITIAL_HARD_STATE, entries(2, 20))
    found = held(successor)
    assert not found or next(iter(found.values())).first == 0
    successor.write(Batch(records=records(0, 50), records_index=LogIndex(21)))
    other = entries(22, 2, term=3, size=50_000)
    successor.write(Batch(other, state(3)))
    later = own(open_etcd(url), "n3")
    assert content(later) == (state(3), entries(2, 20) + other)
    assert [record.offset for record in later.read_records(records(0, 1)[0][0], 0, 99, 1 << 30)] == list(range(50))


def test_takeover_succeeds_although_its_response_was_lost(url: str, open_etcd: Open) -> None:
    """The link retries the request, and finds its own value."""
    storage = open_etcd(url)
    link, sends = storage._link, list[object]()
    link.range(b"a")
    exchange = link.exchange

    def lose_one(*request: object) -> object:
        answer = exchange(*request)  # type: ignore[arg-type]
        sends.append(request)
        if len(sends) == 1:
            raise ConnectionResetError
        return answer

    link.exchange = lose_one  # type: ignore[method-assign, assignment]
    assert storage.take(storage.observe(), "n1", "")
    assert len(sends) > 1
    assert storage.load() is None
    storage.form(BOOTSTRAP)
