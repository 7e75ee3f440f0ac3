"""The rewards `math` and `exact_match`."""

import pytest

from torchtitan_rl_ft.rewards.answers import exact_match
from torchtitan_rl_ft.rewards.math import math
from torchtitan_rl_ft.rollout.protocols import Prompt, Response


@pytest.mark.parametrize(
    ("answer", "response", "by_value", "by_text"),
    [
        ("7", " 7\n", 1, 1),
        ("7", "", 0, 0),
        ("7", "So the answer is 7.", 1, 0),
        ("7", r"<think>perhaps \boxed{7}, or rather", 0, 0),
        ("7", r"<think>\boxed{7}</think> It is \boxed{9}", 0, 0),
        ("7", r"first \boxed{3}, no</think> It is \boxed{7}", 1, 1),
        ("7", r"I write \boxed{result} like this: \boxed{7}", 1, 1),
        ("7", r"<think>maybe \boxed{7}... no. Let me redo: it is 9, hmm", 0, 0),
        ("7", r"try \boxed{3}? no, wait</think> The answer is \boxed{7}", 1, 1),
        ("7", r"The format is \boxed{answer}. ... so \boxed{7}", 1, 1),
        ("7", r"\boxed{7} or \boxed{8}", 0, 0),
        ("7", r"\boxed{7}, again \boxed{", 1, 1),
        ("7", "#### Step 1\nThe answer is 7.", 1, 0),
        ("600 * 2 = <<600*2=1200>>1200\n#### 1,200", r"\boxed{1200}", 1, 0),
        ("3 + 4 = 7\n#### 7", "2 + 5\n#### 7", 1, 1),
        ("7", "#### 7 apples", 1, 0),
        (r"Divide by $2$ to get $\boxed{\frac{1}{4}}$.", r"\boxed{0.25}", 1, 0),
        (r"\{1, 2\}", r"\boxed{\{1, 2\}}", 1, 1),
        ("The sum is 15.", r"\boxed{15}", 1, 0),
        (0.00002, r"\boxed{0.00002}", 1, 1),
        ("2e-05", r"\boxed{0.00002}", 1, 0),
        (2e-8, r"\boxed{0.00000003}", 0, 0),
        (8.0, "8", 1, 1),
        (0, "0", 1, 1),
        (["1/2", "4"], "4", 1, 1),
        ("007", "7", 1, 0),
    ],
)
def test_final_answers(answer, response, by_value, by_text):
    arguments = Prompt("?", answer), Response(response, [], "stop")
    assert (math(*arguments), exact_match(*arguments)) == (by_value, by_text)


@pytest.mark.parametrize("reward", [math, exact_match])
def test_thinking_that_the_template_opened_must_be_closed(reward):
    prompt = Prompt("assistant\n<think>\n", "7")
    assert reward(prompt, Response(r"\boxed{7}", [], "length")) == 0
    assert reward(prompt, Response(r"</think>\boxed{7}", [], "stop")) == 1


@pytest.mark.parametrize("reward", [math, exact_match])
def test_a_missing_answer_is_not_the_text_none(reward):
    with pytest.raises(ValueError, match="data.answer_key"):
        reward(Prompt("?"), Response("None", [], "stop"))
