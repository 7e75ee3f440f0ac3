"""Data, templates and functions in the forms that users bring from other trainers."""

import json
from functools import partial

import numpy as np
import pytest
from chat_models import save_tokenizer
from data_files import jsonl, sums, write
from start_rules import check, check_inputs
from tool_models import save_tool_model

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.inputs import check_data, opened, preview
from torchtitan_rl_ft.rollout.advantages import OwnAdvantages
from torchtitan_rl_ft.task.chat import run_date

COLOURS = ["red", "green", "blue", "grey"]
LENIENT = "--data.lenient"


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_date, "_start", run_date._start)
    write(tmp_path / "a.jsonl", jsonl(*sums(20)))

    def make(*flags, text='data.path = "a.jsonl"', chat=""):
        if chat:
            model = save_tokenizer(save_tool_model(tmp_path / f"model-{len(chat)}", tags=()))
            write(model / "chat_template.jinja", "{{ messages[-1].content }}" + chat)
            flags += (f"--model.hf_assets_path={model}",)
        file = write(tmp_path / "job.toml", text)
        return resolve([f"--job.config_file={file}", f"--job.dump_folder={tmp_path}", *flags])

    return make


def source_of(resolved):
    with opened(resolved) as inputs:
        return inputs.source


def assert_warns(resolved, words):
    """Once, or not at all if `words` is empty."""
    warnings = source_of(resolved).warnings
    assert [words in text for text in warnings] == [True] * bool(words), warnings


def assert_refuses(resolved, words):
    with pytest.raises(ConfigError) as error:
        source_of(resolved)
    assert [words in text for text in error.value.problems] == [True]


@pytest.mark.parametrize(
    ("shown", "answers", "words"),
    [
        ("{c:A}", [0, 1, 2, 3], "write {c:0}"),
        ("{c}", [0, 1, 2, 3], "write {c:0}"),
        ("{c:A}", [1.0, 2.0, 3.0, 4.0], "write {c:1}"),
        ("{c:1}", [0, 1, 2, 3], "write {c:0}"),
        ("{c:0}", "1234", "write {c:1}"),
        ("{c:1}", "ABCD", "write {c:A}"),
        ("{c:lines}", "ABCD", "write {c:A}"),
        ("{c:json}", [0, 1, 2, 3], "shows no labels"),
        ("{c:A}", "abcd", "the right label gets no reward"),
        ("{c:A}", COLOURS, "write {c:lines}"),
        ("A) {c.0} B) {c.1} C) {c.2} D) {c.3}", [0, 1, 2, 3], "are positions"),
        ("{c:A}", "ABCD", ""),
        ("{c:0}", [0, 1, 2, 3], ""),
        ("{c:commas}", COLOURS, ""),
        ("{c:1}", ["a", "free", "text", "answer"], ""),
    ],
)
def test_labels_are_compared_with_the_answers(job, tmp_path, shown, answers, words):
    rows = [{"q": f"Q{i}?", "c": COLOURS, "answer": answers[i % 4]} for i in range(20)]
    write(tmp_path / "a.jsonl", jsonl(*rows))
    template = "--data.prompt_template={q} " + shown
    is_in_doubt = shown == "{c:json}"  # the answer may count the items
    (assert_refuses if words and not is_in_doubt else assert_warns)(job(template), words)
    if shown != "{c}":
        assert_warns(job(template, "--rl.reward=mine.py:translates"), "")


@pytest.mark.parametrize(
    ("field", "key"),
    [("answer", "answer"), ("answer", ""), ("solution", "answer"), ("golds.0", "golds")],
)
def test_an_answer_in_the_prompt_needs_its_own_consent(job, tmp_path, field, key):
    rows = [r | {"solution": f"So {r['answer']}.", "golds": [r["answer"]]} for r in sums(20)]
    write(tmp_path / "a.jsonl", jsonl(*rows))
    plain, confirmed = (
        job(f"--data.answer_key={key}", f"--data.prompt_template={{problem}} {{{field}{end}}}")
        for end in ("", ":shown")
    )
    assert_refuses(plain, f"shows the model the answer '{field}'")
    assert_warns(confirmed, "")
    stored = source_of(
        job(f"--data.answer_key={key}", f"--data.prompt_template={{problem}} {{{field}}}", LENIENT)
    )
    assert stored.row(0) == source_of(confirmed).row(0)
    assert stored.state_dict() == source_of(confirmed).state_dict()


def exam(**keys):
    return "--data.eval_sets=" + json.dumps([{"name": "exam", "path": "e.jsonl", **keys}])


@pytest.mark.parametrize(
    ("prompts", "copies", "flag", "words"),
    [
        (3, 8, exam(), ""),
        (130, 1, "--data.eval_path=e.jsonl", ""),
        (3, 1, exam(prompt_template="{problem} {answer}"), "exam: its prompt_template shows"),
    ],
)
def test_warnings_about_evaluation_data(job, tmp_path, prompts, copies, flag, words):
    write(tmp_path / "e.jsonl", jsonl(*sums(50, 50 + prompts) * copies))
    (assert_refuses if words else assert_warns)(job(flag), words)


def test_a_reward_that_wants_the_prompts_tag_again_is_named(job, tmp_path):
    bodies = {"opens": "t.startswith('<think>')", "closes": "'</think>' in t", "long": "len(t)"}
    code = "def {}(prompt, response):\n  t = response.text\n  return float({})\n"
    write(tmp_path / "r.py", "".join(code.format(*each) for each in bodies.items()))
    rewards = "--rl.reward=" + json.dumps(["exact_match", *(f"r.py:{name}" for name in bodies)])
    warnings = []
    preview(job(rewards, chat=":"), ["<think>So.</think>1"], warnings.append)
    assert not [warning for warning in warnings if "<think>" in warning]
    with pytest.raises(ConfigError, match="^the reward opens gives 1 .*rl.check_reward = false$"):
        preview(job(rewards, chat="<think>\n"), ["<think>So.</think>1"], warnings.append)
    assert [warning for warning in warnings if "the prompt already opens <think>" in warning]


def test_a_template_prints_the_start_of_the_run(job, tmp_path):
    resolved = job(chat=" {{ strftime_now('%Y-%m-%d %H:%M:%S.%f%z') }}")
    run_date.load(tmp_path, record=True)
    first = source_of(resolved).row(0).text
    run_date.load(tmp_path, record=True)
    assert source_of(resolved).row(0).text == first and first.endswith("+0000")
    write(tmp_path / run_date.FILE, "2024-07-26T23:59:00+00:00\n")
    assert source_of(resolved).row(0).text.startswith("0+1 2024-07-26 23:59")


@pytest.mark.parametrize(
    ("function", "alone", "warns"),
    [("(r - r.mean()) / (r.std(ddof=1) + 1e-6)", 0, False), ("r - r[2]", 0, True), ("r", 5, False)],
)
def test_own_advantages_of_a_single_judged_sample(tmp_path, function, alone, warns):
    own = OwnAdvantages(f"{write(tmp_path / 'a.py', f'f = lambda r: {function}')}:f", 3)
    assert own(np.array([np.nan, 5, np.nan]), np.ones(3), np.zeros(3), {}).tolist() == [0, alone, 0]
    assert ("only 2 scored samples" in own.warning) == warns


@pytest.mark.parametrize(
    "value", ["", '["a.jsonl", "b.csv"]', "['a.jsonl', 'b.csv']", "[a.jsonl, b.*]", "[ab].*"]
)
def test_a_list_of_training_files_is_one_data_set(job, tmp_path, monkeypatch, value):
    write(tmp_path / "b.csv", "answer;problem\n7;3+4\n")
    if value:
        resolved = job(f"--data.path={value}")
    else:
        monkeypatch.chdir("/")
        resolved = job(text='data.path = ["a.jsonl", "b.csv"]')
    source = source_of(resolved)
    assert not check_inputs(resolved).problems and not source.warnings
    assert source.rows == 21 and (source.row(20).raw, source.row(20).answer) == ("3+4", "7")


def test_listed_files_may_spell_their_columns_differently(job, tmp_path):
    write(tmp_path / "b.csv", "Problem,ANSWER\n3+4,7\n")
    source = source_of(job("--data.path=[a.jsonl,b.csv]"))
    assert source.row(20).columns == {"problem": "3+4", "answer": "7"}


@pytest.mark.parametrize("decision", ["false", "true"])
def test_a_message_is_rendered_again_only_on_request(job, tmp_path, decision):
    chat = [{"role": "user", "content": "[INST] Why? [/INST]"}]
    write(tmp_path / "a.jsonl", jsonl({"prompt": chat, "answer": "x"}))
    job_with = partial(job, "--rl.eval_prompts=0", chat="!")
    with pytest.raises(ConfigError, match="line 1: .* special tokens.* data.apply_chat_template"):
        check_data(job_with(), print)
    decided = job_with(text=f'data = {{path = "a.jsonl", apply_chat_template = {decision}}}')
    check_data(decided, (warnings := []).append)
    assert not warnings and source_of(decided).row(0).text.endswith("!") == (decision == "true")
    check_data(job_with(LENIENT), warnings.append)
    assert ["special tokens" in text for text in warnings] == [True]


def test_mistakes_in_a_list_of_files(job, tmp_path):
    write(tmp_path / "b.csv", "question,value\n3+4,7\n")
    assert_refuses(job("--data.path=[a.jsonl,a.*]"), "listed more than once")
    assert source_of(job("--data.path=[a.jsonl,a.*]", LENIENT)).rows == 40
    for name, words in (("c.csv", "c.csv: no such file"), ("b.csv", "b.csv has no answers")):
        with pytest.raises(ConfigError, match=words):
            source_of(job(f"--data.path=[a.jsonl,{name}]"))
    for value in ("[]", '["a.jsonl", ""]'):
        assert "a list of paths" in check_inputs(job(f"--data.path={value}")).problems[0]


def test_a_huge_lower_clip_is_told_how_to_say_no_bound(job):
    (problem,) = check(job("--rl.loss=cispo", "--rl.clip_ratio_low=10")).problems
    assert "1 means no lower bound" in problem
