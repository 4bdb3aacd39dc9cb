"""`Wait.title` tells operators what kind of work waits."""

from coord_core.protocol.jobs import LOCK, AcquireAll, Need, Wait
from coord_core.protocol.parking import ParkedList, ParkingInfo
from coord_core.protocol.upgrades.optional_fields import without_optional_fields
from coord_core.protocol.upgrades.versions import TABLE
from tests.machine.driver import OWNER, Log, code


def job(id, title):
    return AcquireAll("/lot", "key", id, OWNER, (Need(LOCK, "/l"),), ordered=True, wait=Wait(b"", title=title))


def test_listings_have_the_titles_of_jobs():
    log = Log()
    log.open().hold("/l")
    worker = log.open()
    worker.call(job("a", "export"))
    worker.call(job("b", "send"))
    (key,) = log.machine.query(ParkingInfo("/lot"), log.machine.time_ms).keys
    listing = log.machine.query(ParkedList("/lot", "key"), log.machine.time_ms)
    assert (key.title, key.is_ordered, [piece.title for piece in listing.pieces]) == ("export", True, ["export", "send"])
    assert code(worker.call(job("c", "x" * 513)).result) == "InvalidRequest"


def test_older_cluster_gets_the_job_without_its_title():
    assert TABLE.needed_by(without_optional_fields(job("a", "export"))) <= 6
