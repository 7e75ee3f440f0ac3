"""Which teachers `check` accepts."""

import json
from pathlib import Path

import pytest
from chat_models import byte_tokenizer, save_tokenizer
from tokenizers import normalizers

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.models.tiny import make_tiny_model, tiny_tokenizer
from torchtitan_rl_ft.task.chat.codec import reply_ends

JOB = """
job.use_gpus = false
training.seq_len = 64
rl.teacher = "big"
rollout.max_prompt_tokens = 16
rollout.max_response_tokens = 16
rollout.groups = [
    {name = "student"},
    {name = "big", role = "frozen", model = "teacher", engine_args = %s},
]
"""


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    make_tiny_model("teacher", 1)

    def check(*keys, arguments=(), code=2):
        Path("job.toml").write_text(JOB % json.dumps(arguments))
        found, said = cli.main(["check", "job.toml", "--quick", *keys]), capsys.readouterr().err
        assert found == code, said
        return said

    return check


def configure(**fields):
    file = Path("teacher/config.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | fields))


def test_padding_further_tokens_and_the_chat_template_may_differ(check):
    configure(vocab_size=64, max_position_embeddings=32)
    Path("teacher/chat_template.jinja").write_text("{{ messages }}")
    (tokenizer := tiny_tokenizer()).add_tokens(["<think>"])
    tokenizer.save("teacher/tokenizer.json")
    assert "warning" not in check("--rl.samples_per_prompt=1", code=0)


def test_other_ids_are_refused(check):
    stored = json.loads(tiny_tokenizer().to_str())
    stored["model"]["vocab"] |= {"0": 4, "1": 3}
    Path("teacher/tokenizer.json").write_text(json.dumps(stored))
    assert "2 of 16 tokens differ; id 3 is '0' for the policy and '1' for the teacher" in check()


def test_another_split_is_refused(check):
    (tokenizer := tiny_tokenizer()).normalizer = normalizers.Prepend(" ")
    tokenizer.save("teacher/tokenizer.json")
    assert "another tokenizer than the policy: it splits" in check()


def end_with(folder, token, index):
    for name in "config.json", "generation_config.json", "tokenizer_config.json":
        if (file := Path(folder, name)).exists():
            field = {"eos_token": token} if "tokenizer" in name else {"eos_token_id": index}
            file.write_text(json.dumps(json.loads(file.read_text()) | field))


def test_the_teacher_must_end_a_reply_as_the_policy_does(check):
    end_with("teacher", "0", 3)
    assert "ends a reply with '0' (id 3), and the policy with" in check()
    check("--rollout.stop_token_ids=[3]", code=0)


def test_a_run_resumes_with_the_teacher_that_it_has(check, monkeypatch):
    end_with("teacher", "0", 3)
    monkeypatch.setattr("torchtitan_rl_ft.job.preflight.key_rules.holds_run", lambda job: True)
    assert "ends a reply with '0' (id 3)" in check(code=0)


def test_a_chat_model_ends_its_replies_with_the_end_of_its_turn(tmp_path):
    tokenizer = byte_tokenizer()
    turn, text = map(tokenizer.token_to_id, ("<|close|>", "<|endoftext|>"))
    assert reply_ends(save_tokenizer(tmp_path), tokenizer, in_chat=True) == {turn, text}
    (tuned := tmp_path / "tuned").mkdir()
    (tuned / "generation_config.json").write_text(json.dumps({"eos_token_id": [turn, text]}))
    assert reply_ends(save_tokenizer(tuned), tokenizer, in_chat=True) == {turn}
    assert reply_ends(tuned, tokenizer, in_chat=False) == {turn, text}


def test_the_longest_sample_must_fit(check):
    assert "--context-length=32" in check(arguments=["--context-length=31"])
    assert "--max-total-tokens=39" in check(arguments=["--max-total-tokens=38"])
    configure(max_position_embeddings=31)
    assert "a context of 31 tokens" in check()


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        (["--rl.teacher=student"], "this job has big"),
        (["--rl.kl_coef=0.1"], "set rl.teacher_coef"),
        (["--rl.dynamic_sampling"], "drop them with rl.filter"),
        (["--rl.teacher=", "--rl.teacher_only"], "has no effect"),
    ],
)
def test_contradicting_keys_are_refused(check, keys, words):
    assert words in check(*keys)


def test_prompts_need_no_answers(check, capsys):
    check(code=0)
    Path("a.jsonl").write_text("".join(f'{{"prompt": "{i}>"}}\n' for i in range(200)))
    assert cli.main(["preview", "job.toml", "--data.path=a.jsonl", "--response=1", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["rewards"] == {} and "reward" not in err
