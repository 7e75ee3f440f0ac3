"""The figures of benchmarks/host_loss."""

import pytest

from benchmarks.host_loss.figures import Cut, stalls_s

COMMITS_S = [0, 30, 31, 32, 33, 38, 39, 40, 47, 48, 49, 50, 70, 71, 72]


def test_a_stall_is_the_longest_gap_until_the_next_loss_less_a_step():
    cuts = [Cut("node1", [], 33.5), Cut("node2", [], 50.5)]
    assert stalls_s(COMMITS_S, cuts) == [6, 19]


@pytest.mark.parametrize(("excused_s", "stall_s"), [(4, 15), (-4, 23)])
def test_a_restart_is_charged_the_detection_however_long_its_cluster_takes(excused_s, stall_s):
    assert stalls_s(COMMITS_S, [Cut("node2", [], 50.5, excused_s)]) == [stall_s]
