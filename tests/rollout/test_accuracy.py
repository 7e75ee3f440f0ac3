"""Which rewards give an evaluation an accuracy."""

import pytest
from scripted_evaluation import evaluate, evaluate_sets

from torchtitan_rl_ft.cli.commands.evaluate.text import render, verdict
from torchtitan_rl_ft.config.derived.evaluation import EvalRequest
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.reports.held_out import Evaluation, held_out_rows


def logging(key, values):
    return [{"score": 0.5, key: value} for value in values]


@pytest.mark.parametrize(
    ("results", "accuracy"),
    [
        ({"mine": [1, 0, 0, 0]}, 0.25),
        ({"math": [1, 0, None, None]}, 0.5),
        ({"mine": [1, 0.5]}, None),
        ({"mine": [1, -1]}, None),
        ({"mine": [None]}, None),
        ({"mine": logging("accuracy", [1, 1, 1, 0])}, 0.75),
        ({"mine": logging("acc", [True, False])}, 0.5),
        ({"mine": logging("accuracy", [100, 0])}, None),
        ({"mine": [*logging("acc", [1]), 0.5]}, None),
        ({"format": [1, 1], "mine": logging("acc", [1, 0])}, 0.5),
        ({"format": [1, 1], "exact_match": [1, 0]}, 0.5),
        ({"format": [1, 1], "mine": [1, 0]}, None),
        ({"a": logging("acc", [1]), "b": logging("acc", [0])}, None),
    ],
)
def test_accuracy(results, accuracy):
    answers = zip(*results.values(), strict=True)
    record = evaluate([dict(zip(results, answer, strict=True)) for answer in answers])
    assert record["accuracy"] == accuracy


def test_an_accuracy_says_how_many_prompts_it_covers():
    results = [[{"math": 1, "tests": None}]] * 2 + [[{"math": None, "tests": 0}]] * 3
    request = EvalRequest("", None, None, 0), Sections()
    record = evaluate_sets({"": results}, request=request)
    assert (record["accuracy"], record["accuracy_prompts"], record["prompts"]) == (1, 2, 5)
    assert "pass@1 100.0%, on 2 of 5 prompts" in render(record | {"model": "", "verdict": ""}, None)
    accuracy, reward = held_out_rows([Evaluation(1, 0.4, 1.0, 5, 0, accuracy_prompts=2)])
    assert accuracy[1] == "100.0% after step 1, on 2 of 5 held-out prompts"
    assert reward[1].endswith("on 5 held-out prompts")


def test_functions_for_different_tasks_share_the_accuracy():
    results = [{"math": 1, "exact_match": None}, {"math": None, "exact_match": 0}]
    assert evaluate(results)["accuracy"] == 0.5
    assert evaluate([{"math": 1, "exact_match": 0}])["accuracy"] is None


def judged(results, judge_by=""):
    job = resolve(["--rl.samples_per_prompt=2"])
    job.sections.rl.judge_by = judge_by
    found = evaluate_sets({"": results}, request=(EvalRequest("", None, None, 0), job.sections))
    return found, verdict(found, job)


def shaped(name, *scores):
    return [{name: score, "brevity": n / 10} for n, score in enumerate(scores)]


def test_eval_does_not_take_shaping_for_a_signal():
    results = [shaped("math", 0, 0), shaped("math", 1, 1)]
    found, said = judged(results)
    assert (found["no_signal"], found["only_shaping"]) == (1, 1)
    assert "nothing but the shaping: the accuracy is equal in every group" in said
    assert said.endswith('or set rl.judge_by = "sum" to count partial credit')
    assert "the accuracy differs in 33%" in judged([*results, shaped("math", 0, 1)])[1]
    assert judged(results, "sum")[0]["no_signal"] == 0


def test_a_named_function_gives_the_accuracy_the_passes_and_the_signal():
    results = [shaped("tests", -1, -1), shaped("tests", -1, 1), shaped("math", 1, 1)]
    assert judged(results[:2])[0]["no_signal"] == 0
    found, _ = judged(results, "tests")
    assert (found["accuracy"], found["pass@1"], found["no_signal"]) == (0.5, 0.5, 2 / 3)


@pytest.mark.parametrize(("score", "flat"), [(0, 1), (1, 0)])
def test_an_answer_with_the_error_reward_is_wrong(score, flat):
    assert judged([[{"math": score, "brevity": 0.5}, "lowest"]])[0]["no_signal"] == flat
