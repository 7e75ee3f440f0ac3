"""The record of an evaluation whose rewards are given."""

from types import SimpleNamespace

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.rewards.scores import Score, reward_log, weighted_sum
from torchtitan_rl_ft.rollout.episode import GroupDropped
from torchtitan_rl_ft.rollout.evaluation.answers import sample_answers
from torchtitan_rl_ft.rollout.evaluation.record import record_of
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet
from torchtitan_rl_ft.rollout.protocols import Prompt
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.rollout.wrong_engines.probes import EvaluationProbes
from torchtitan_rl_ft.samples import Sample
from torchtitan_rl_ft.version import Version


async def evaluate(results, floor=0.0):
    """One result per prompt: "dropped", "timeout", a reward, or rewards by function."""
    return await evaluate_sets({"": [[result] for result in results]}, floor)


async def evaluate_sets(results, floor=0.0, request=None):
    """By set, a list of k results for each prompt."""
    sets = [
        EvaluationSet(name, [Prompt("?", row) for row in rows], len(rows[0]))
        for name, rows in results.items()
    ]
    answers = await sample_answers(
        SimpleNamespace(run=_run), sets, 1, Sections(), 64, EvaluationProbes()
    )
    return record_of(sets, answers, ServedPolicy(1, Version(0, "t")), floor, request)


async def _run(name, prompt, partial, evaluated):
    results = prompt.answer[evaluated.first_sample :][: len(partial.samples)]
    if "dropped" in results:
        raise GroupDropped("generation failed")
    scores = [
        {f: Score(error=r) if r == "timeout" else Score.of(r) for f, r in by_function.items()}
        for by_function in (r if isinstance(r, dict) else {"f": r} for r in results)
    ]
    return SimpleNamespace(
        texts=[""] * len(results),
        samples=[Sample()] * len(results),
        episode_of=list(range(len(results))),
        rewards=[weighted_sum(list(s.values()), [1] * len(s)) for s in scores],
        sample_logs=[reward_log({f: [score] for f, score in s.items()}) for s in scores],
    )
