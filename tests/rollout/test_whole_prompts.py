"""No row or evaluation prompt is lost to a limit or a chat template, unless a key allows it."""

import asyncio
import json

import pytest
from chat_models import CHATML, save_tokenizer
from config_jobs import job as job_of
from data_files import jsonl, sums, turn, write
from rollout_parts import Host, Running, ScriptedServing, context
from tool_models import save_tool_model

from torchtitan_rl_ft.cli.commands.evaluate.job import evaluating
from torchtitan_rl_ft.cli.commands.evaluate.leaks import require_unseen
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.rl import RLSection
from torchtitan_rl_ft.config.sections.rollout import RolloutSection
from torchtitan_rl_ft.job.preflight import input_checks
from torchtitan_rl_ft.job.preflight.inputs import check_data, opened, preview
from torchtitan_rl_ft.job.preflight.prompt_limit import KEY, with_room_for_prompts
from torchtitan_rl_ft.models.hub import HubModel
from torchtitan_rl_ft.rollout.evaluation.sets import evaluation_sets
from torchtitan_rl_ft.rollout.tasks.sorting import SortDigits
from torchtitan_rl_ft.task.chat import run_date
from torchtitan_rl_ft.task.data import extremes

DROP = "--rollout.drop_long_prompts=true"
TEXT = """
job.dump_folder = "run"
model.hf_assets_path = "./model"
data.path = "rows.jsonl"
rl = {reward = "exact_match", check_reward = false}
"""


def row(length):
    return {"problem": "x" * length, "answer": "1"}


@pytest.fixture
def job(tmp_path, monkeypatch):
    """A model with a context of 4,096 tokens of one byte, and a template that adds none."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_date, "_start", run_date._start)
    model = save_tool_model(tmp_path / "model", "{{ messages[-1].content }}", ())
    config = json.loads((model / "config.json").read_text())
    config |= {"max_position_embeddings": 4096}
    (model / "config.json").write_text(json.dumps(config))

    def settled(rows, *argv):
        write(tmp_path / "rows.jsonl", jsonl(*sums(30), *rows))
        return with_room_for_prompts(job_of(tmp_path, TEXT, *argv), joins=False)

    return settled


def test_the_unset_limit_is_the_longest_prompt(job, tmp_path):
    assert job([row(1024)]).origins[KEY].is_conditional_default
    raised = job([row(1500), row(1100)])
    assert (raised.get(KEY), raised.get("training.seq_len")) == (1500, 2560)
    assert preview(raised, [], pytest.fail)["prompt_tokens"]["too_long"] == 0
    write(tmp_path / "test.jsonl", jsonl(row(3072)))
    assert job([row(1500)], "--data.eval_path=test.jsonl").get(KEY) == 3072


@pytest.mark.parametrize("model", ["./model", "owner/model"])
def test_a_prompt_that_cannot_fit_needs_the_key(job, tmp_path, monkeypatch, model):
    monkeypatch.setattr(HubModel, "fetch_metadata", lambda self: tmp_path / "model")
    rows, flag = [row(3073), row(2000)], f"--model.hf_assets_path={model}"
    with pytest.raises(ConfigError, match="line 31: .* too long .*drop_long_prompts = true"):
        check_data(job(rows, flag), print)
    tokens = preview(job(rows, flag, DROP), [], pytest.fail)["prompt_tokens"]
    assert (tokens["limit"], tokens["too_long"]) == (2000, 1)


def test_only_the_users_own_limit_drops_prompts(job):
    check_data(job([row(200)], f"--{KEY}=100"), (warnings := []).append)
    assert "1 of 31 prompts are too long" in warnings[0]
    keys = "--job.config_file=rl_ft_debug.toml", "--data.path=rows.jsonl", "--training.seq_len=64"
    with pytest.raises(ConfigError, match="line 31: .* too long"):
        check_data(with_room_for_prompts(resolve(keys), joins=False), print)


def test_a_recipes_row_length_follows_the_limit(job):
    job([row(1500)])
    keys = "--job.config_file=rl_ft_debug.toml", "--data.path=rows.jsonl"
    unsettled = resolve([*keys, "--model.hf_assets_path=./model"])
    first = with_room_for_prompts(unsettled, joins=False)
    assert (first.get(KEY), first.get("training.seq_len")) == (1500, 1536)
    write(first.run_folder.path / "checkpoint/step-1/commit.json", "")
    first.write()
    for joins in (False, True):
        assert with_room_for_prompts(unsettled, joins=joins).values == first.values
    recipe = resolve(["--job.config_file=qwen3_8b_math.toml"])
    assert recipe.with_prompt_limit(1500, "").get("training.seq_len") == 9728
    recipe = resolve(["--job.config_file=qwen3_8b_math.toml", "--rollout.max_response_tokens=99"])
    assert recipe.with_prompt_limit(1500, "").get("training.seq_len") == 9216


def test_a_resume_raises_the_limit_only_if_it_drops_no_prompts(job):
    first = job([row(1500)])
    write(first.run_folder.path / "checkpoint/step-1/commit.json", "")
    first.write()
    assert job([row(1200)]).get(KEY) == job([row(1800)], DROP).get(KEY) == 1500
    assert job([row(1800)]).get(KEY) == 1800


def test_large_data_is_checked_by_its_extremes(job, tmp_path, monkeypatch):
    monkeypatch.setattr(extremes, "CHECKED_ROWS", 4)
    monkeypatch.setattr(extremes, "KEPT", 3)
    monkeypatch.setattr(f"{input_checks.__name__}.opened.MEASURED_ROWS", 2)
    assert job([*sums(30, 300), row(1600), *sums(300, 400)]).get(KEY) == 2000
    refusal = "{{ raise_exception('No system role') if messages[0].role == 'system' }}"
    save_tokenizer(tmp_path / "model", chat_template=refusal + CHATML)
    chats = [each | {"problem": [turn("user", each["problem"] * 30)]} for each in sums(30, 90)]
    odd = {"problem": [turn("system", "s"), turn("user", "q")], "answer": "1"}
    with pytest.raises(ConfigError, match="line 91: .*No system role.*skip_bad_rows"):
        check_data(job([*chats, odd, *sums(90, 400)]), print)


def test_rows_that_the_template_refuses_are_skipped_on_request(job, tmp_path):
    refusal = "{{ raise_exception('No') if messages[0].content in ('0+1', '7+1') }}"
    save_tokenizer(tmp_path / "model", chat_template=refusal + CHATML)
    keys = "--data.skip_bad_rows=true", "--rl.eval_prompts=0"
    found = preview(resolved := job([], *keys), [], (warnings := []).append)
    assert found["answer"] == "2" and "skipping 2 of 30" in warnings[0]
    with opened(resolved) as inputs:
        assert inputs.prompts_per_epoch() == 28


@pytest.mark.parametrize("checked", [1000, 2], ids=["small data", "large data"])
@pytest.mark.parametrize("key", ["--rollout.max_prompt_tokens=50", "--data.skip_bad_rows=true"])
def test_an_epoch_lacks_a_lost_row_that_no_sample_has(job, tmp_path, monkeypatch, key, checked):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(extremes, "CHECKED_ROWS", checked)
    monkeypatch.setattr(extremes, "KEPT", 1)
    monkeypatch.setattr(f"{input_checks.__name__}.opened.MEASURED_ROWS", 1)
    lost = "raise_exception('No')" if "skip" in key else "'x' * 60"
    template = "{{ LOST if messages[0].content == '7+1' else messages[0].content }}"
    save_tool_model(tmp_path / "model", template.replace("LOST", lost), ())
    with opened(job([], key, "--rl.eval_prompts=0")) as inputs:
        assert inputs.prompts_per_epoch() == 29


def test_a_test_file_is_scored_whole(job, tmp_path):
    write(tmp_path / "test.jsonl", jsonl(*sums(100, 250)))
    for flags, count in (((), 150), (("--rl.eval_prompts=100",), 100)):
        resolved = job([], "--data.eval_path=test.jsonl", *flags)
        assert preview(resolved, [], pytest.fail)["eval_prompts"] == count


def test_an_evaluation_raises_the_limit_too(job, tmp_path):
    unsettled = job([])
    write(tmp_path / "rows.jsonl", jsonl(*sums(30), row(1500)))
    scored = evaluating(unsettled, tmp_path / "eval", (), held_out=False)
    scored = with_room_for_prompts(scored, joins=False)
    assert scored.get(KEY) == 1500 and not scored.get("rollout.drop_long_prompts")


def test_a_run_is_not_scored_on_questions_that_it_has_trained_on(job, tmp_path):
    (run := job([], "--rl.eval_prompts=0")).run_folder.path.mkdir()
    run.write()
    keys = "--rl.eval_prompts=-1", "--data.eval_path=test.jsonl"
    write(tmp_path / "test.jsonl", jsonl(*sums(30, 40)))
    require_unseen(job([], *keys), ["data.eval_path"])
    write(tmp_path / "test.jsonl", jsonl(*(each | {"system": "s"} for each in sums(28, 40))))
    with pytest.raises(ConfigError, match="questions of 2 of the run's training rows"):
        require_unseen(job([], *keys, "--data.apply_chat_template=false"), ["data.eval_path"])


def test_a_long_evaluation_prompt_stops_a_role_that_made_no_checks(job, tmp_path):
    write(tmp_path / "test.jsonl", jsonl(row(4000)))
    resolved, words = job([], "--data.eval_path=test.jsonl"), "test.jsonl, line 1.*drop_long"
    with opened(resolved) as inputs, pytest.raises(ConfigError, match=words):
        evaluation_sets(inputs.source, resolved.sections, inputs.codec)


async def test_a_long_prompt_that_no_check_has_seen_stops_the_job_and_is_not_lost(tmp_path):
    config = Sections(rl=RLSection(eval_prompts=0), rollout=RolloutSection(max_prompt_tokens=2))
    host = Host(tmp_path, ScriptedServing(), config=config)
    async with Running(host) as ended:
        host.publish()
        with pytest.raises(ConfigError, match="^prompt '.* 3 tokens, at most 2; .*drop_long"):
            await asyncio.wait_for(ended, 5)
        first = host.journal.pending()[0]
        assert first.prompt == SortDigits(context()).next(1)[0].to_json()


async def test_a_refused_row_that_no_check_has_seen_is_skipped_by_a_resume(job, tmp_path):
    refusal = "{{ raise_exception('No') if messages[0].content == '7+1' }}"
    save_tokenizer(tmp_path / "model", chat_template=refusal + CHATML)
    keys = "--rl.eval_prompts=0", "--data.shuffle=false"
    with opened(job([], *keys)) as inputs:
        inputs.source.next(5)
        position = inputs.source.state_dict()
        host = Host(tmp_path, ScriptedServing(), source=inputs.source)
        async with Running(host) as ended:
            host.publish()
            with pytest.raises(ConfigError, match="line 8: .*data.skip_bad_rows"):
                await asyncio.wait_for(ended, 5)
            assert host.journal.cursor() is None
    with opened(job([], *keys, "--data.skip_bad_rows=true")) as inputs:
        inputs.source.load_state_dict(position)
        assert [prompt.index for prompt in inputs.source.next(3)] == [5, 6, 8]
