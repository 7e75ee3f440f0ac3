"""Which parameter an anomaly names, and which guards the configuration turns on."""

import numpy as np
import torch

from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.events.log import EventList
from torchtitan_rl_ft.trainer.guards.fingerprints import Fingerprint
from torchtitan_rl_ft.trainer.guards.numeric import FIXED_COLUMNS, NumericGuards, largest_gradient
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.replica.shards import DataParallel


def test_the_largest_gradient_is_named_with_its_share_of_the_squared_norms():
    model = torch.nn.Sequential(torch.nn.Linear(2, 1), torch.nn.Linear(1, 1))
    model[0].bias.requires_grad_(False)
    model[0].weight.grad = torch.tensor([[1.0, 0.0]])
    model[1].weight.grad = torch.tensor([[3.0]])
    name, share = largest_gradient([model], DataParallel())
    assert name == "1.weight" and share == 0.9


def guards_of(**keys):
    dp = DataParallel(rank=1, degree=2)
    return NumericGuards(RecoverySection(**keys), dp, [], EventList())


def test_added_columns_come_back_by_group_and_rank():
    quorum, guards = Quorum(2, 1, 1), guards_of()
    guards.add_columns("one", 1, lambda: 7.0)
    guards.add_columns("two", 2, lambda: [8.0, 9.0])
    table = np.zeros(guards.table_shape(quorum))
    for rank in (0, 1):
        index, row = guards.table_row(1, Quorum(2, rank, 1), Fingerprint(1, 1, 1), {})
        table[index] = row
    columns = guards.compare(1, quorum, table).columns
    assert columns["one"].tolist() == [[[0], [7]], [[0], [7]]]
    assert columns["two"][1, 1].tolist() == [8, 9]


def test_guards_follow_the_configuration():
    quorum = Quorum(3, 2, 1)
    guards = guards_of(check_for_nan_in_loss_and_grad=False)
    assert not guards.check_finite and guards.rerun.mode == "disabled"
    assert guards.table_shape(quorum) == (6, FIXED_COLUMNS + guards.rerun.columns(3))
    guards = guards_of(rerun_mode="report_stats", rerun_interval=3)
    assert guards.check_finite
    assert (guards.rerun.mode, guards.rerun.interval) == ("report_stats", 3)
    assert guards.table_shape(quorum) == (6, FIXED_COLUMNS + guards.rerun.columns(3))
    rows = {step: guards.table_row(step, quorum, Fingerprint(1, 1, 1), {}) for step in range(1, 12)}
    assert {index for index, _ in rows.values()} == {5}
