"""What `debug.deterministic` sets, keeps and refuses before a job starts."""

import pytest
from start_rules import check

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.derived.start_state import CHECKPOINT_MARKER
from torchtitan_rl_ft.config.planning.layout.choices import GROUPS, KEYS, MICRO_BATCH
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.checks import settling
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.job.scaling import why_refused
from torchtitan_rl_ft.models.tiny import make_tiny_model

ON = "--debug.deterministic=true"
MINIMUM = "fault_tolerance.min_replica_size"
TWO_KINDS = '[{"name": "a"}, {"name": "b", "engine_args": ["--page-size=2"]}]'
ASYNC = "--rl.mode=async", "--rl.max_policy_age=2"


@pytest.fixture
def job(tmp_path):
    run = f"--job.dump_folder={tmp_path / 'run'}"
    return lambda *keys: resolve(["--job.config_file=rl_ft.toml", run, *keys])


def store(job):
    """Leave a run with a checkpoint in the job's folder."""
    (step := job.run_folder.path / job.get("checkpoint.folder") / "step-1").mkdir(parents=True)
    (step / CHECKPOINT_MARKER).touch()
    job.write()


@pytest.mark.parametrize(
    ("keys", "minimum"),
    [
        ([], 2),
        ([f"--{GROUPS}=4"], 4),
        (["--fault_tolerance.enable=false", f"--{GROUPS}=1"], 1),
    ],
)
def test_every_group_trains_each_step_with_a_recipe(job, keys, minimum):
    found = job(ON, *keys)
    assert (found.get(MINIMUM), found.get("rollout.pause_mode")) == (minimum, "abort")
    assert check(found).problems == []
    assert (job(*keys).get(MINIMUM), job(*keys).get("rollout.pause_mode")) == (1, "retract")


def test_the_number_of_groups_cannot_be_scaled(job):
    assert why_refused(job(), 3) is None is why_refused(job(ON), 2)
    assert "debug.deterministic" in why_refused(job(ON), 3)


@pytest.mark.parametrize(
    "keys",
    [
        ASYNC,
        ["--debug.deterministic_warn_only=true"],
        [f"--{MINIMUM}=1"],
        ["--fault_tolerance.semi_sync_method=local_sgd"],
        ["--rollout.journal=false"],
        ["--rollout.pause_mode=retract"],
        ['--rollout.external_urls=["http://127.0.0.1:1"]'],
        ["--rollout.join_address=127.0.0.1:7700"],
        ['--rollout.engine_args=["--dtype=bfloat16"]'],
        ['--rollout.engine_args=["--speculative-algorithm=NGRAM"]'],
        [f"--rollout.groups={TWO_KINDS}"],
    ],
    ids=lambda keys: keys[0],
)
def test_a_setting_that_rules_it_out_is_refused_by_name(tmp_path, keys):
    keys = [
        *keys,
        f"--job.dump_folder={tmp_path}",
        "--job.layout=manual",
        "--fault_tolerance.enable=true",
    ]
    assert check(resolve(keys)).problems == []
    (problem,) = check(resolve([ON, *keys])).problems
    assert "would not be reproducible" in problem
    assert keys[0].partition("=")[0].removeprefix("--") in problem


@pytest.mark.parametrize(
    ("key", "value", "needed"), [(MINIMUM, 1, 2), ("rollout.pause_mode", "retract", "abort")]
)
def test_a_files_value_is_refused_by_name_unless_the_run_has_it(tmp_path, key, value, needed):
    def job(value):
        (file := tmp_path / "job.toml").write_text(
            f"fault_tolerance.enable = true\n{GROUPS} = 2\n{key} = {value!r}\n"
        )
        return resolve([ON, f"--job.config_file={file}", f"--job.dump_folder={tmp_path / 'run'}"])

    assert check(job(needed)).problems == []
    assert job(value).get(key) == value
    (problem,) = check(job(value)).problems
    assert "would not be reproducible" in problem and f"{key} = {value!r} ({tmp_path}" in problem
    store(job(value))
    resumed = check(job(value))
    assert resumed.problems == [] and problem in resumed.warnings


def test_an_async_run_that_has_the_key_resumes_as_it_was(job):
    store(earlier := job(ON, *ASYNC))
    report = check(earlier)
    assert report.problems == [] and any("reproducible" in text for text in report.warnings)
    assert (earlier.get(MINIMUM), earlier.get("rollout.pause_mode")) == (1, "retract")


def planned(job, gpus):
    start = Start(job, Command.CHECK, this_host=False)
    with assume_gpus([Gpu(str(n), 80 << 30) for n in range(gpus)]):
        list(settling.layout(start))
    return start.job


@pytest.fixture
def automatic(tmp_path):
    model = make_tiny_model(tmp_path / "model", seed=0)
    keys = [f"--model.hf_assets_path={model}", f"--job.dump_folder={tmp_path / 'run'}"]
    keys += ["--model.flavor=hf", "--job.layout=auto", "--job.use_gpus=true"]
    return lambda *more: resolve([*keys, *more])


@pytest.mark.parametrize("gpus", [1, 4])
def test_the_derived_minimum_follows_the_planner(automatic, gpus):
    job = planned(automatic(ON), gpus)
    assert job.get(MINIMUM) == job.get(GROUPS) == 1
    assert job.get("fault_tolerance.lighthouse_min_replicas") == 1


@pytest.mark.parametrize("reproducible", [True, False])
def test_a_resume_on_more_gpus_keeps_the_layout(automatic, reproducible):
    keys = [ON] if reproducible else []
    store(first := planned(automatic(*keys), 1))
    again = planned(automatic(*keys), 4)
    assert all(again.get(key) == first.get(key) for key in (*KEYS, MICRO_BATCH)) == reproducible


def test_a_resume_decides_on_warm_replacements_anew(automatic, monkeypatch):
    def warmth(job):
        return job.get("recovery.warm_engines"), job.get("recovery.warm_trainers")

    store(first := planned(automatic(ON), 1))
    assert warmth(first) == warmth(planned(automatic(ON), 4)) == (True, True)
    on_ray = planned(automatic(ON, "--cluster.launcher=ray"), 1)
    assert warmth(on_ray) == (False, False)
    assert all(on_ray.get(key) == first.get(key) for key in (*KEYS, MICRO_BATCH))
    monkeypatch.setattr(Start, "host_bytes", 1 << 30)
    assert warmth(planned(automatic(ON), 1)) == (False, False)
