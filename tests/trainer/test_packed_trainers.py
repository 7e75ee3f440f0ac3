"""Real trainers on micro-batches, against a plain model on one padded row per sample."""

import pytest
from packed_runs import SETTINGS, TP, assert_first_step_is_that_of_padded_rows, tiny, train
from trainer_run import TrainerRun

from torchtitan_rl_ft.base.liveness import phase_file

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

FSDP = {"groups": 2, "ranks": 2}


@pytest.mark.parametrize("tied", [False, True], ids=["untied", "tied"])
def test_packed_rows_under_fsdp_and_tp_give_the_gradient_of_padded_rows(tmp_path, tied):
    model = tiny(tmp_path, tied)
    layouts = {"alone": {"groups": 1}, "fsdp": FSDP, "tp": TP}
    runs = [train(tmp_path / name, model, **layout) for name, layout in layouts.items()]
    for run in runs:
        assert_first_step_is_that_of_padded_rows(run, model)
        for name in ("kl/mean", "grad_norm"):
            assert run.metrics()[1][name] == pytest.approx(runs[0].metrics()[1][name], rel=1e-3)
        for row in run.metrics():
            assert row["perf/tokens_per_second"] > 0 and row["memory/peak_gib"] > 0.1
            assert "perf/mfu_percent" not in row


@pytest.mark.parametrize("name", SETTINGS)
def test_other_settings_give_the_same_gradient(tmp_path, name):
    model = tiny(tmp_path, tied=name != "bfloat16_tp")
    run = train(tmp_path / "run", model, **SETTINGS[name])
    comparison = {"tolerance": 4e-2} if "bfloat16" in name else {}
    assert_first_step_is_that_of_padded_rows(run, model, **comparison)


GSPO_LAYOUTS = {
    "fsdp_tied": {"groups": 1, "ranks": 2},
    "tp": TP,
    **{name: SETTINGS[name] for name in ("full_dtensor", "compiled")},
}


@pytest.mark.parametrize("name", GSPO_LAYOUTS)
def test_gspo_has_the_ratios_of_whole_samples_in_any_layout(tmp_path, name):
    model = tiny(tmp_path, tied=name == "fsdp_tied")
    keys = {"rl__loss": "gspo", "rl__clip_against": "engine", "rl__loss_norm": "token"}
    keys |= {"rl__clip_ratio_low": 0.2, "rl__clip_ratio_high": 0.2}
    run = train(tmp_path / "run", model, **keys, **GSPO_LAYOUTS[name])
    assert_first_step_is_that_of_padded_rows(run, model, kind="gspo")


def test_a_standby_has_warmed_up_before_it_is_promoted(tmp_path):
    with TrainerRun(tmp_path / "run", steps=2, groups=1, forked=True) as run:
        run.start("host", "lighthouse", "standby-0")
        run.wait_for(lambda: run.ready("standby-0"), "the standby")
        (record,) = (r for r in phase_file.records(run.run.phases) if r.name == "standby-0")
        assert (record.phase, record.counts["warm_up"]) == ("standby", 1)
        run.promote("standby-0", "trainer-0")
        assert run.wait_exit("trainer-0") == [0], run.logs()
