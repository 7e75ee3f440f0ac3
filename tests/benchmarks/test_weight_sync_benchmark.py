"""The benchmark of weights: its servers, and what it makes of its measurements."""

import pytest

from benchmarks import weight_sync
from benchmarks.common.weight_paths import plot, servers
from benchmarks.common.weight_paths.crew import Sample, median
from benchmarks.weight_sync import BARE, HOP, TCP_BARE, TCP_HOP, aims_of, ratios, table
from torchtitan_rl_ft.config.sections.weights import WeightsSection


def sample(all_s):
    return Sample(all_s / 2, all_s, [0.99 * all_s, 1.01 * all_s])


ROWS = {
    ("memcpy", 64, 1): sample(0.01),
    ("socket", 64, 1): sample(0.04),
    (HOP, 64, 1): sample(0.02),
    ("socket", 64, 8): sample(0.5),
    (HOP, 64, 8): sample(0.06),
    ("memcpy", 2048, 1): sample(0.3),
    ("socket", 2048, 1): sample(1.0),
    (HOP, 2048, 1): sample(0.5),
    (TCP_HOP, 2048, 1): sample(0.8),
    (BARE, 2048, 1): sample(0.4),
    (TCP_BARE, 2048, 1): sample(0.6),
}
STALLS = {"trials_s": [[0.09, 0.11], [0.9, 1.1]]}


def test_aims_are_ratios_of_one_run():
    aims = aims_of(ROWS, STALLS)
    assert {n: pytest.approx(a.value) for n, a in aims.items()} == {
        "stall_to_disk": 0.1,
        "hop_to_socket": 2.0,
        "tcp_hop_to_socket": 1.25,
        "8_receivers_to_one": 3.0,  # of the largest size that went to so many
    }
    assert all(a.met and a.interval for a in aims.values())
    assert aims["8_receivers_to_one"].aim == 4.0


def test_what_was_not_measured_is_left_empty_and_is_no_aim():
    told = ratios(ROWS)
    assert told["rows"] == [
        ["64", "0.50", "", "", "2.00", "", ""],
        ["2048", "0.60", "", "0.80", "2.00", "1.25", "0.75"],
    ]
    assert len(told["head"]) == 7
    some = {key: x for key, x in ROWS.items() if key[0] != HOP and key[1] == 64}
    assert set(aims_of(some, STALLS)) == {"stall_to_disk"}


def test_the_table_and_the_picture_show_every_row(tmp_path):
    shown = table(ROWS)
    assert len(shown["rows"]) == len(ROWS)
    assert all(len(row) == len(shown["head"]) for row in shown["rows"])
    plot.save(ROWS, tmp_path / "weights.png")
    assert (tmp_path / "weights.png").stat().st_size > 1000


def test_medians_and_sizes():
    assert median([sample(1), sample(3), sample(2)]) == sample(2)
    for megabytes in (16, 64):
        tensors = weight_sync.tensors_of(megabytes << 20)
        nbytes = sum(t.numel() * t.element_size() for t in tensors.values())
        assert nbytes == megabytes << 20
    assert not weight_sync.fits(1 << 60, 1)


def test_a_version_reaches_real_weight_servers(tmp_path):
    pytest.importorskip("nixl_cu13")
    tensors = weight_sync.tensors_of(1 << 20)
    with servers.running(tmp_path, WeightsSection(), tensors, receivers=2) as publish:
        spread = publish().spread
    assert 0 < spread.first_s < spread.all_s
