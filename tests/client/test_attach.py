"""`attach` with the id of the parent's cluster."""

import pytest

import coord_core
from coord_core.errors import WrongCluster
from tests.support.dev_cluster import Dev


def test_attach_refuses_a_cluster_with_another_id_than_the_given_one(shared_cluster: Dev) -> None:
    with coord_core.connect(shared_cluster.url) as parent:
        parent.wait_connected()
        session = parent.session
        arguments = shared_cluster.url, session.session_id, lambda: session.lease_deadline
        with coord_core.attach(*arguments, cluster_id=session.cluster_id) as child:
            child.wait_connected()
            assert child.session.session_id == session.session_id
        with coord_core.attach(*arguments, cluster_id="0" * 32) as child, pytest.raises(WrongCluster):
            child.wait_connected()
