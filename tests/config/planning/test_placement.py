"""The placement function, and the rules for the arguments that bear on it."""

import random

import pytest
from start_rules import check

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.placement import engine_ranks
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import EngineGroup, Sections
from torchtitan_rl_ft.supervisor.devices import TrainerDevices


def random_job(rng):
    job = Sections()
    rollout, ft = job.rollout, job.fault_tolerance
    rollout.groups = [
        EngineGroup(
            name=f"g{i}",
            role=role,
            engines=rng.randint(1, 3),
            engine_args=[f"--tp-size={rng.choice([1, 2, 4])}", f"--pp-size={rng.randint(1, 2)}"],
        )
        for i, role in enumerate(["regular", *rng.sample(["frozen", "regular"], rng.randint(0, 2))])
    ]
    if rng.random() < 0.2:
        rollout.groups = [EngineGroup(name="g", engine_args=[f"--base-gpu-id={rng.randint(0, 9)}"])]
    elif rng.random() < 0.3:
        rollout.standby_engines = rng.randint(1, 2)
    room = sum(g.engines * engine_ranks(g.engine_args) for g in rollout.groups)
    ft.replica_groups, ft.ranks_per_group = rng.randint(1, 3), rng.randint(1, 4)
    if ft.replica_groups * ft.ranks_per_group <= room and rng.random() < 0.4:
        rollout.placement, rollout.standby_engines = "colocated", 0
    else:
        job.recovery.standby = rng.choice(["none", "spare", "from_rollout"])
        job.recovery.standby_groups = rng.randint(1, 2)
    return job


def place(job, devices):
    return JobPlan.of(job).on_host(devices)


def held_by(plan, *types):
    return {name: own for name, own in plan.gpus.items() if name.startswith(types)}


def flat(roles):
    return [device for devices in roles for device in devices]


def test_no_device_is_given_twice_unless_colocated():
    for seed in range(500):
        rng = random.Random(seed)
        job = random_job(rng)
        ft, needed = job.fault_tolerance, JobPlan.of(job).devices_needed
        devices = rng.sample(range(200), needed + rng.choice([0, 0, 1, 7]))
        found = place(job, devices)
        engines = flat(held_by(found, "engine").values())
        trainers = flat([*held_by(found, "trainer", "standby").values(), *found.room])
        assert len(set(engines)) == len(engines) and len(set(trainers)) == len(trainers), seed
        if job.rollout.placement == "colocated":
            assert set(trainers) <= set(engines), seed
        else:
            assert not set(trainers) & set(engines), seed
        spares = job.recovery.standby_groups if job.recovery.standby == "spare" else 0
        sizes = [len(own) for own in held_by(found, "trainer", "standby").values()]
        assert sizes == [ft.ranks_per_group] * (ft.replica_groups + spares), seed
        if needed > 1:  # a host without GPUs runs the job on its CPU
            with pytest.raises(ConfigError, match=f"needs {needed} GPUs"):
                place(job, devices[: needed - 1])
        # A job that takes over the serving session with another trainer layout:
        ft.replica_groups = ft.ranks_per_group = 1
        assert held_by(place(job, [*devices, 200]), "engine") == held_by(found, "engine"), seed


def test_no_gpu_is_held_twice_through_promotions_and_scaling():
    for seed in range(100):
        rng, job = random.Random(seed), Sections()
        job.recovery.standby, job.fault_tolerance.ranks_per_group = "spare", rng.randint(1, 3)
        gpus = [Gpu(str(i)) for i in range(JobPlan.of(job).devices_needed + rng.randint(0, 6))]
        devices, groups = TrainerDevices(place(job, gpus)), ["trainer-0", "trainer-1"]
        for n in range(2, 30):
            if (dice := rng.random()) < 0.4:
                devices.promote("standby-0", rng.choice(groups))
            elif dice < 0.7 and devices.free:
                groups.append(f"trainer-{n}")
                devices.add(groups[-1])
            elif len(groups) > 1:
                devices.remove(groups.pop(rng.randrange(len(groups))))
            masks = [devices.env(role)["CUDA_VISIBLE_DEVICES"] for role in [*groups, "standby-0"]]
            held, left = [int(i) for i in ",".join(masks).split(",")], devices.left_to_engines(0)
            assert sorted(held + left) == list(range(len(gpus))) and left[:2] == [0, 1], seed


@pytest.mark.parametrize(
    ("mode", "roles"), [("train_only", {"trainer"}), ("rollout_only", {"engine"})]
)
def test_a_debug_mode_needs_devices_for_its_half_only(mode, roles):
    job = resolve(["--job.config_file", "rl_ft.toml", "--rollout.debug_mode", mode]).sections
    found = place(job, "ab")
    assert {name.partition("-")[0] for name in found.gpus} == roles


def problems(*argv):
    return check(resolve(["--job.config_file", "rl_ft.toml", *argv])).problems


def test_trainers_avoid_an_engine_that_the_user_has_pinned():
    argv = ["--rollout.engines", "1", "--rollout.engine_args", '["--base-gpu-id", "2"]']
    assert problems(*argv) == []
    found = place(resolve(["--job.config_file", "rl_ft.toml", *argv]).sections, "abc")
    assert held_by(found, "engine") == {"engine-0": ("c",)}
    assert held_by(found, "trainer", "standby") == {"trainer-0": ("b",), "trainer-1": ("a",)}


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("rollout.engine_args", '["--base-gpu-id=4"]', "engine-0 and engine-1 on GPU 4"),
        ("rollout.engine_args", '["--base-gpu-id=-1"]', "must be a number from 0"),
        ("rollout.engine_args", '["--gpu-id-step", "2"]', "--gpu-id-step is not supported"),
        ("rollout.engine_args", '["--tp-size=two"]', "not a number"),
        ("rollout.engine_args", '["--tp-size=0"]', "at least 1"),
        ("parallelism.expert_parallel_degree", "2", "the model has no experts"),
    ],
)
def test_what_cannot_be_placed_is_refused_by_name(key, value, message):
    (problem,) = problems(f"--{key}", value)
    assert message in problem and key in problem


@pytest.mark.parametrize(
    ("gpus", "argv", "mode"),
    [
        (1, ["--model.hf_assets_path", "a/b"], "full"),
        (1, ["--model.hf_assets_path", "a/b", "--activation_checkpoint.mode", "none"], "none"),
        (1, [], "none"),
        (0, ["--model.hf_assets_path", "a/b"], "none"),
    ],
)
def test_a_real_model_on_gpus_recomputes_its_activations_by_default(gpus, argv, mode):
    with assume_gpus([Gpu("0")] * gpus):
        job = resolve(argv)
    assert job.with_overrides([]).get("activation_checkpoint.mode") == mode
