"""The checks of learning hold for each set of a mixture, and for each reward function."""

import asyncio
import json

import pytest
from data_files import jsonl, write
from rollout_parts import Host, Running, ScriptedServing, context

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import DataSection, RLSection, RolloutSection, Sections
from torchtitan_rl_ft.config.sections.data import TrainSet
from torchtitan_rl_ft.rollout.learning_signal import require_parts
from torchtitan_rl_ft.rollout.starvation import NothingToLearn
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource


def mixture(folder, weight=1, **keys):
    rows = {"a": range(10, 50), "b": range(50, 90)}
    sets = [
        TrainSet(
            name=name,
            path=str(write(folder / f"{name}.jsonl", jsonl(*({"prompt": f"{n}>"} for n in own)))),
            reward=f"mine.py:of_{name}",
            weight=weight if name == "b" else 1,
        )
        for name, own in rows.items()
    ]
    return Sections(
        data=DataSection(sets=sets, answer_key="none"),
        rl=RLSection(groups_per_step=4, samples_per_prompt=4, eval_prompts=0, mode="sync", **keys),
        rollout=RolloutSection(max_concurrent_groups=64, max_prompt_tokens=16),
    )


async def train(folder, steps, of_b, **keys):
    """Return the outcome of a run in which the set b has the reward `of_b`."""

    def by_set(prompt, response):
        return of_b(response) if prompt.data_set == "b" else varies(response)

    config = mixture(folder, **keys)
    source = DatasetSource(config.data, context(), 0, rl=config.rl)
    host = Host(folder, ScriptedServing(), reward=by_set, steps=steps, config=config, source=source)

    async def trainer():
        host.publish()
        while host.journal.tip.step < steps:
            await host.train()

    async with Running(host) as ended:
        training = asyncio.create_task(trainer())
        try:
            await asyncio.wait_for(ended, 20)
        finally:
            training.cancel()
        return host.ledger.outcome.kind


def mastered(response):
    return float(response.text.isdigit())


def varies(response):
    return float(response.text == "00")


@pytest.mark.parametrize("dynamic", [False, True])
async def test_a_set_that_is_never_scored_stops_the_job_early(tmp_path, dynamic):
    with pytest.raises(ConfigError, match=r"set b \(data.sets\[1\].reward: mine.py:of_b.*`return`"):
        await train(tmp_path, 50, lambda _: None, max_dropped_batches=2, dynamic_sampling=dynamic)


@pytest.mark.parametrize(
    ("score", "keys", "cause"),
    [
        (None, {}, "`return`"),
        (0.5, {}, "got the same reward"),
        (1.0, {}, "got the same reward"),  # even a wrong answer would get it
        (1.0, {"dynamic_sampling": True}, "prompts were dropped"),
        (0.5, {"dynamic_sampling": True}, "prompts were dropped"),
    ],
)
async def test_a_set_without_a_gradient_fails_the_run(tmp_path, score, keys, cause):
    with pytest.raises(NothingToLearn, match=f"set b .* gave no gradient: .*{cause}.*check_reward"):
        await train(tmp_path, 3, lambda _: score, **keys)


@pytest.mark.parametrize(
    ("of_b", "keys"),
    [
        (varies, {}),
        (mastered, {}),
        (mastered, {"dynamic_sampling": True}),
        (lambda _: None, {"check_reward": False}),
        (lambda _: None, {"weight": 0}),
        (lambda _: 0.5, {"weight": 0.2}),  # too few prompts to tell
        (lambda _: 0.5, {"entropy_coef": 0.1}),
    ],
)
async def test_other_runs_complete(tmp_path, of_b, keys):
    assert await train(tmp_path, 3, of_b, max_dropped_batches=2, **keys) == "done"


def verdict(folder, config, rows, steps):
    called = {f"rewards/{name}/failed": 0 for name in ("math", "form", "f", "of_a", "of_b")}
    lines = (json.dumps({"step": n} | called | row) + "\n" for n, row in enumerate(rows, 1))
    (path := folder / "metrics.jsonl").write_text("".join(lines))
    try:
        asyncio.run(require_parts(config, path, steps, pytest.fail))
    except NothingToLearn as e:
        return str(e)
    return ""


WRONG = {"rewards/math/mean": 0.0, "rewards/form/mean": 0.3}


@pytest.mark.parametrize(
    ("keys", "rows", "cause"),
    [
        ({}, [WRONG] * 10, "math never found a right answer"),
        ({}, [{"rewards/form/mean": 0.3}] * 10, "math never gave a score"),
        ({}, [{"rewards/math/mean": 0.3}] * 10, "form never gave a score"),
        ({"reward": ["math", "a.py:new"]}, [{"rewards/math/mean": 0.3}] * 10, ""),
        ({}, [{"rewards/math/mean": 0.3, "rewards/form/mean": 0.0}] * 10, ""),
        ({"reward": "a.py:f"}, [{"rewards/f/acc": 0, "rewards/f/mean": 1}] * 10, "right answer"),
        ({"reward": "a.py:f", "judge_by": "f"}, [{"rewards/f/mean": -1}] * 10, "right answer"),
        ({}, [WRONG] * 9 + [WRONG | {"rewards/math/mean": 0.1}], ""),
        ({}, [WRONG | {"rewards/math/mean": 1.0}] * 10, ""),
        ({}, [WRONG] * 9, ""),  # the last step's row is lost
        ({"max_dropped_batches": 11}, [WRONG] * 10, ""),
        ({"reward_weights": [0, 1]}, [WRONG] * 10, ""),
        ({"check_reward": False}, [WRONG] * 10, ""),
    ],
)
def test_one_function_does_not_hide_that_another_has_never_worked(tmp_path, keys, rows, cause):
    config = Sections(rl=RLSection(**{"reward": ["math", "a.py:form"]} | keys))
    said = verdict(tmp_path, config, rows, 10)
    assert cause in said if cause else not said


@pytest.mark.parametrize(
    ("keys", "figures", "cause"),
    [
        ({}, {"accuracy": 0.0}, "of_b of data set b never found a right answer"),
        ({"mask_truncated": True}, {"truncated/fraction": 1.0}, "rl.mask_truncated left out"),
    ],
)
def test_a_set_whose_rewards_vary_may_still_teach_nothing(tmp_path, keys, figures, cause):
    healthy = {"prompts": 2, "reward/mean": 0.5, "zero_signal/fraction": 0.0, "accuracy": 0.5}
    row = {f"sets/{name}/{key}": value for name in "ab" for key, value in healthy.items()}
    row |= {f"sets/{name}/rewards/of_{name}/mean": 0.5 for name in "ab"}
    assert not verdict(tmp_path, config := mixture(tmp_path, **keys), [row] * 10, 10)
    row |= {f"sets/b/{key}": value for key, value in figures.items()}
    if "accuracy" in figures:  # a sparse reward has that of 0 in the steps in which it is all 0
        assert not verdict(tmp_path, config, [row] * 10, 10)
    assert cause in verdict(tmp_path, config, [row | {"rewards/of_b/acc": 0.0}] * 10, 10)


def test_sets_may_share_functions_that_each_score_only_one_of_them(tmp_path):
    sets = [TrainSet(name=name, path=f"{name}.jsonl") for name in "ab"]
    rl = RLSection(reward=["mine.py:of_a", "mine.py:of_b"])
    config = Sections(data=DataSection(sets=sets), rl=rl)
    healthy = {"prompts": 2, "reward/mean": 0.5, "zero_signal/fraction": 0.0}
    row = {f"sets/{name}/{key}": value for name in "ab" for key, value in healthy.items()}
    row |= {"sets/a/rewards/of_a/mean": 0.5}
    assert not verdict(tmp_path, config, [row | {"sets/b/rewards/of_b/mean": 0.5}] * 10, 10)
    said = verdict(tmp_path, config, [row | {"sets/b/rewards/of_a/mean": 0.5}] * 10, 10)
    assert "of_b of data set a never gave a score" in said
