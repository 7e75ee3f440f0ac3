"""What a rank remembers of having been a standby."""

import sys

import pytest

from torchtitan_rl_ft.base.run_folder import STANDBY_ENV
from torchtitan_rl_ft.trainer import entry
from torchtitan_rl_ft.trainer.process import standby


@pytest.mark.parametrize("ranks", [1, 2])
def test_only_a_promoted_group_of_one_rank_restarts_in_process(monkeypatch, ranks):
    def promote(stage):
        if standby.waits_at(stage):
            monkeypatch.delenv(STANDBY_ENV)

    started = []
    monkeypatch.setenv(STANDBY_ENV, f"standby-0:{standby.WARM}")
    monkeypatch.setenv("WORLD_SIZE", str(ranks))
    monkeypatch.setattr(sys, "argv", ["rank", "--training.steps=1"])
    monkeypatch.setattr(standby, "wait_for_promotion", promote)
    for owner, name in (  # they would change this process for good
        (entry.hangup, "unblock_for_users_code"),
        (entry.output, "relay_native_errors"),
        (entry.heartbeat, "begin_early"),
        (entry.clock, "watch"),
        (entry, "import_libraries"),
    ):
        monkeypatch.setattr(owner, name, lambda: None)
    monkeypatch.setattr(entry, "_train", lambda train, may_regroup: started.append(may_regroup))
    assert entry.main() == 0
    assert started == [ranks == 1] and not standby.is_standby()
