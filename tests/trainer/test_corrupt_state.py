"""Real trainers whose bits flip: the right group is named, and the weights show no trace."""

import json

import pytest
from hf_models import make_model
from trainer_run import TrainerRun

from torchtitan_rl_ft.base.exit_codes import ExitCode

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

STEPS = 8


def trainers(path, flips=(), *, steps=STEPS, groups=2, large=True, **keys):
    keys = {"checkpoint__interval": 3, "fault_tolerance__min_replica_size": groups} | keys
    run = TrainerRun(path, steps=steps, groups=groups, forked=True, layers=1, **keys)
    run.env |= {"STATE_FLIPS": json.dumps(flips)} | ({"STATE_IS_LARGE": "1"} if large else {})
    return run


def flip(point, step, **more):
    return {"point": point, "step": step, **more}


def finish(run, code=ExitCode.DONE):
    for group in range(run.groups):
        assert run.wait_exit(f"trainer-{group}", 60) == [code] * run.ranks, run.logs()


def trained(path, flips=(), **keys):
    with trainers(path, flips, **keys) as run:
        run.start_all()
        finish(run)
    assert len(list(path.glob("flipped-*"))) == len(flips)
    assert flips or not run.events("fault")
    return run


def verdicts(run):
    return [(e["data"]["verdict"], *e["data"]["parts"]) for e in run.events("fault")]


def assert_each_flip_named(run):
    flipped = sorted(run.run.path.glob("flipped-*"))
    assert verdicts(run) == [("transient_error", path.read_text()) for path in flipped]


def published(run):
    """The bytes of each version that serving was given, by step."""
    found = {}
    for event in run.events("publish"):
        folder = run.run.weights / f"step-{event['step']}-{event['data']['token'][:8]}"
        data = b"".join(file.read_bytes() for file in sorted(folder.glob("*.safetensors")))
        assert data
        found.setdefault(event["step"], set()).add(hash(data))
    return found


def assert_no_trace(run, healthy):
    versions, expected = published(run), published(healthy)
    assert run.steps in versions and versions == {step: expected[step] for step in versions}


def rewinds(run):
    return [e["step"] for e in run.events("supersede")]


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("healthy") / "run")


def test_a_flip_between_updates_is_healed_without_a_replay(tmp_path, healthy):
    flips = [flip("pass", 1, group=0), flip("updated", 4, group=1), flip("publish", STEPS)]
    run = trained(tmp_path / "run", flips)
    assert_each_flip_named(run)
    assert_no_trace(run, healthy)
    assert not rewinds(run)


def test_the_replay_names_either_of_two_groups(tmp_path, healthy):
    flips = [flip("update", 5, group=0), flip("update", STEPS, group=1)]
    run = trained(tmp_path / "run", flips)
    assert_each_flip_named(run)
    assert_no_trace(run, healthy)
    assert rewinds(run) == [3], "after the first difference, each update is computed twice"


def test_without_checkpoints_the_replay_starts_from_the_initial_weights(tmp_path, healthy):
    flips = [flip("update", STEPS, group=1, part="optimizer")]
    run = trained(tmp_path / "run", flips, checkpoint__enable=False)
    assert_each_flip_named(run)
    assert_no_trace(run, healthy)
    assert rewinds(run) == [0]


def test_a_checkpoint_whose_state_changes_under_it_is_replaced(tmp_path, healthy):
    flips = [flip("save", 3, part="optimizer"), flip("update", 6, group=0)]
    run = trained(tmp_path / "run", flips, checkpoint__async_mode="async")
    assert_each_flip_named(run)
    assert_no_trace(run, healthy)
    assert rewinds(run) in ([3], [4]), "it is made up for as soon as all groups are idle"


def test_a_group_whose_updates_are_always_wrong_leaves_after_one_replay(tmp_path, healthy):
    with trainers(tmp_path / "run", [flip("update", 5, group=0, always=True)]) as run:
        run.start_all()
        assert run.wait_exit("trainer-0") == [ExitCode.WRONG_RESULT], run.logs()
        run.env["STATE_FLIPS"] = "[]"
        run.start("trainer-0")
        finish(run)
    assert verdicts(run) == [("persistent_error", "trainer-0")] and rewinds(run) == [3]
    assert_no_trace(run, healthy)


def test_optimizer_states_that_differ_are_not_saved_at_an_early_exit(tmp_path):
    flips = [flip("update", 4, group=0, part="optimizer")]
    with trainers(tmp_path / "run", flips, recovery__exit_interval=4) as run:
        run.start_all()
        finish(run, ExitCode.REQUEUE)
    assert verdicts(run) == [("undecided", "trainer-0", "trainer-1")]
    assert [e["step"] for e in run.events("checkpoint")] == [3]


LAYOUTS = {
    "one group": ({"groups": 1}, [flip("pass", 2), flip("updated", STEPS)], [0, 6]),
    "majority": (
        {"steps": 6, "groups": 3},
        [flip("update", 2, group=0), flip("pass", 5, group=2)],
        [],
    ),
    "lora on two ranks": (
        {"steps": 6, "ranks": 2, "lora__rank": 4, "rl__updates_per_batch": 2, "large": False},
        [flip("pass", 2, group=0, rank=1, part="frozen"), flip("updated", 5, group=1, rank=1)],
        [],
    ),
    "semi-sync with a reference": (
        {
            "fault_tolerance__semi_sync_method": "diloco",
            "fault_tolerance__sync_steps": 2,
            "optimizer__name": "SGD",  # a heal would replace the group's own inner moments
            "rl__kl_coef": 0.1,
        },
        [
            flip("updated", 1, group=1, part="frozen"),
            flip("update", 5, group=0),
            flip("update", STEPS, group=1, part="optimizer"),
        ],
        [3, 6],
    ),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_other_layouts(tmp_path, layout):
    keys, flips, went_back_to = LAYOUTS[layout]
    run = trained(tmp_path / "run", flips, **keys)
    assert_each_flip_named(run)
    assert rewinds(run) == went_back_to
    assert_no_trace(run, trained(tmp_path / "healthy", **keys))


def test_a_colocated_group_neither_keeps_a_corrupt_base_nor_saves_a_corrupt_copy(tmp_path):
    keys = {"groups": 1, "rollout__placement": "colocated", "lora__rank": 4}
    run = trained(tmp_path / "run", [flip("pass", 2, part="frozen"), flip("copy", 6)], **keys)
    assert any("has changed in host memory" in e["cause"] for e in run.events("fault"))
    assert rewinds(run) == [0, 3]
    assert_no_trace(run, trained(tmp_path / "healthy", **keys))


@pytest.mark.parametrize("groups", [1, 2])
def test_the_padded_shard_of_tied_embeddings_is_checked_and_replaced(tmp_path, groups):
    model = make_model(tmp_path / "model", "qwen3-linear")
    config = json.loads((model / "config.json").read_text())
    assert config["tie_word_embeddings"] and config["vocab_size"] % 2
    keys = {"steps": 6, "groups": groups, "ranks": 2, "model__hf_assets_path": model}
    keys |= {"checkpoint__async_mode": "async", "rl__kl_coef": 0.1}
    run = trained(tmp_path / "run", [flip("updated", 5, group=0, rank=1)], **keys)
    assert_each_flip_named(run)
    assert_no_trace(run, trained(tmp_path / "healthy", **keys))
