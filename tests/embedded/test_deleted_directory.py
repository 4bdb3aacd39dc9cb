"""An embedded node whose directory was deleted protects the clients of the former one."""

import shutil
import sys

import pytest

import coord_core
from coord_core.embedded.users import Users
from tests.support.waiting import until


def test_tokens_rise_after_the_directory_was_deleted(directory, url) -> None:
    tokens = []
    for _ in range(2):
        with coord_core.connect(url) as client, client.lock("/job") as grant:
            tokens.append(grant.token)
            assert Users(directory).exist() or sys.platform != "linux"
        assert not Users(directory).exist()
        shutil.rmtree(directory)
    assert tokens[0] < tokens[1]


@pytest.mark.skipif(sys.platform != "linux", reason="needs locks of open file descriptions")
def test_new_node_waits_for_a_process_that_used_the_deleted_one(directory, url, caplog) -> None:
    earlier = Users(directory)
    earlier.enter()
    with coord_core.connect(url) as client:
        with pytest.raises(coord_core.CoordError):
            client.wait_connected(0.3)
        until(lambda: "was deleted while programs use it" in caplog.text, "the warning")
        earlier.leave()
        assert client.lock("/job").acquire()


def test_fixture_has_small_tokens(coord) -> None:
    assert coord.client.lock("/job").acquire().token < 1_000
