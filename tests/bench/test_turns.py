"""How often the nodes' loops run for one write."""

import subprocess
import sys

import pytest


@pytest.mark.more
def test_single_write_takes_two_loop_iterations_on_the_leader_and_three_on_a_follower():
    """One turn starts the write, and one responds.  A follower applies the previous entry after its acknowledgement.

    The nodes run in simulated time, so these figures do not depend on the machine.
    """
    command = [sys.executable, "-m", "bench.turns", "--rounds", "100"]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    turns = [line.partition(" turns")[0] for line in shown]
    assert turns == ["leader: 2.0", "follower: 3.0"]
