"""The mathematics task: problems from a file, answers compared in worker processes."""

from __future__ import annotations

import json

import pytest
from rollout_parts import TOKENIZER

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.upgrade.math_problems import MathProblems
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.task.rewards.weighted import open_rewards

pytestmark = pytest.mark.timeout(120)  # a worker imports sympy


def context(tmp_path, **options) -> PluginContext:
    return PluginContext(0, TOKENIZER, tmp_path, options)


def problem_file(tmp_path, n=40):
    path = tmp_path / "math.jsonl"
    lines = [json.dumps({"problem": f"What is {i} + 1?", "answer": i + 1}) for i in range(n)]
    path.write_text("\n".join(lines) + "\n")
    return path


async def scores(tmp_path, *pairs: tuple[str, str]) -> list[float]:
    model = context(make_tiny_model(tmp_path / "model", 0))
    rewards = await open_rewards(resolve(["--rl.reward=math"]), model, pytest.fail)
    try:
        found = [
            await rewards.judge(Prompt("", answer), [Response(text, [], "stop")])
            for answer, text in pairs
        ]
    finally:
        await rewards.close()
    return [judged.rewards[0] for judged in found]


async def test_answers_are_compared_by_meaning(tmp_path):
    found = await scores(
        tmp_path,
        ("72", "so 48 + 24 = 72, the answer is \\boxed{72}"),
        ("\\frac{1}{2}", "thus \\boxed{0.5}"),
        ("x^2 + 2x + 1", "it is \\boxed{(x+1)^2}"),
        ("72", "the answer is \\boxed{27}"),
        ("72", "I do not know"),
        ("72", ""),
        ("(1, 2)", "we find \\boxed{(1,2)}"),
    )
    assert found == [1.0, 1.0, 1.0, 0.0, 0.0, 0.0, 1.0]


async def test_only_the_last_box_after_thinking_counts(tmp_path):
    expected = {
        r"<think>maybe \boxed{7}... no. Let me redo: it is 9, hmm": 0,
        r"try \boxed{3}? no, wait</think> The answer is \boxed{7}": 1,
        r"The format is \boxed{answer}. ... so \boxed{7}": 1,
    }
    assert await scores(tmp_path, *(("7", text) for text in expected)) == [*expected.values()]


def test_source_holds_out_a_part(tmp_path):
    path = problem_file(tmp_path)
    source = MathProblems(context(tmp_path, path=str(path), held_out="3"))
    held_out = {p.text for p in source.held_out(10)}
    trained = {p.text for p in source.next(200)}
    assert len(held_out) == 3 and len(trained) == 37 and not held_out & trained
    assert all("\\boxed" in t for t in held_out)


def test_source_resumes(tmp_path):
    path = str(problem_file(tmp_path))
    source = MathProblems(context(tmp_path, path=path))
    source.next(50)
    state = json.loads(json.dumps(source.state_dict()))
    expected = source.next(20)
    again = MathProblems(context(tmp_path, path=path))
    again.load_state_dict(state)
    assert again.next(20) == expected
    shorter = MathProblems(context(tmp_path, path=str(problem_file(tmp_path, n=20))))
    with pytest.raises(ValueError, match="size"):
        shorter.load_state_dict(state)


def test_bad_files_name_file_and_line(tmp_path):
    path = tmp_path / "bad.jsonl"
    path.write_text('{"problem": "1+1", "answer": "2"}\n{"question": "?"}\n')
    with pytest.raises(ValueError, match=r"bad\.jsonl:2: .*problem"):
        MathProblems(context(tmp_path, path=str(path)))
    path.write_text("")
    with pytest.raises(ValueError, match="holds no problems"):
        MathProblems(context(tmp_path, path=str(path)))
    with pytest.raises(ValueError, match="path=FILE"):
        MathProblems(context(tmp_path))


CHATML = (
    "{%- for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{%- endfor %}"
    "{%- if add_generation_prompt %}<|im_start|>assistant\n{%- endif %}"
)


def test_chat_template_of_the_model_is_used(tmp_path):
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": CHATML}))
    source = MathProblems(context(tmp_path, path=str(problem_file(tmp_path))))
    (prompt,) = source.next(1)
    assert prompt.text.startswith("<|im_start|>user\nWhat is ")
    assert prompt.text.endswith("<|im_start|>assistant")


def test_thinking_can_be_turned_off(tmp_path):
    template = "{% if enable_thinking is false %}<think></think>{% else %}free{% endif %}"
    (tmp_path / "chat_template.jinja").write_text(template)

    def text(**options):
        source = MathProblems(context(tmp_path, path=str(problem_file(tmp_path)), **options))
        return source.next(1)[0].text

    assert text() == text(enable_thinking="true") == "free"
    assert text(enable_thinking="false") == "<think></think>"
    with pytest.raises(ValueError, match="must be true or false"):
        text(enable_thinking="no")


@pytest.mark.timeout(120)
def test_chat_template_renders_as_transformers_does(tmp_path):
    transformers = pytest.importorskip("transformers")
    path = make_tiny_model(tmp_path / "m", 0)
    (path / "chat_template.jinja").write_text(CHATML)
    expected = transformers.AutoTokenizer.from_pretrained(path).apply_chat_template(
        [{"role": "user", "content": "1+1"}], tokenize=False, add_generation_prompt=True
    )
    assert ChatTemplate.of(path).user_turn("1+1") == expected


def test_broken_template_is_a_clear_error():
    with pytest.raises(ValueError, match="not valid"):
        ChatTemplate("{% if %}")
