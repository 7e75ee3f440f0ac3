"""Typed origins, and the values that the planner of the layout puts into a job."""

import pickle

import pytest

from torchtitan_rl_ft.config.origins import Origin, Source
from torchtitan_rl_ft.config.resolve import Resolved, resolve

GROUPS = "fault_tolerance.replica_groups"


@pytest.mark.parametrize("before", [(None, None), (7, None), (None, 8)])
@pytest.mark.parametrize("source", Source)
def test_an_origin_survives_its_text_and_a_pickle(source, before):
    origin = Origin(source, "a {b}\n.toml:3" if "{}" in source.value else "", *before)
    for again in (Origin.parse(str(origin)), pickle.loads(pickle.dumps(origin))):
        assert (again, vars(again)) == (origin, vars(origin))


def test_a_planned_value_is_stored_and_its_consequences_are_derived(tmp_path):
    job = resolve(["--job.dump_folder", str(tmp_path), "--fault_tolerance.enable"])
    job = Resolved.read(job.with_layout({GROUPS: 4}).write()).with_overrides([])
    assert job.where(GROUPS) == f"{GROUPS} = 4 (chosen by job.layout)"
    assert job.is_set(GROUPS) and job.is_free(GROUPS) and not job.given(GROUPS)
    assert job.get("fault_tolerance.group_size") == 4
    assert not [note for note in job.notes if note.startswith(GROUPS)]


def test_the_planner_is_free_where_nobody_chose():
    job = resolve(["--job.config=rl_ft_debug", "--data.path=a.csv", "--training.gc_freq=50"])
    for path in ("lora.rank", "rollout.engine_start_timeout_s", "activation_checkpoint.mode"):
        assert job.is_free(path), job.where(path)
    for path in ("training.gc_freq", "rl.groups_per_step", "fault_tolerance.group_size"):
        assert not job.is_free(path), job.where(path)


def test_a_new_layout_starts_from_the_batch_that_was_asked_for():
    batch = ["--rl.groups_per_step=7", "--rl.samples_per_prompt=5"]
    job = resolve([*batch, "--fault_tolerance.enable", "--recovery.decrease_batch_size_if_needed"])
    for groups, fitting in ((4, 4), (3, 6), (1, 7)):
        job = job.with_layout({GROUPS: groups})
        assert job.get("rl.groups_per_step") == fitting
    assert job.origins["rl.groups_per_step"] == "command line"


def test_a_start_prints_only_the_values_that_may_replace_the_users(tmp_path):
    keys = [f"--job.dump_folder={tmp_path}", "--lr_scheduler.decay_type=cosine"]
    usual = resolve([*keys, "--fault_tolerance.enable"])
    assert "decay_ratio" in "".join(usual.notes) and usual.notable == []
    job = resolve([*keys, "--rollout.debug_mode=none", "--rollout.load_debug_rollout_data=x"])
    saves = "recovery.exit_signal_handler", "recovery.checkpoint_interval_in_mins"
    assert set(job.notable) == set(map(job.where, ("rollout.debug_mode", *saves)))
