"""A job is refused if its prompts would lack what its keys or rows ask for."""

import json
from pathlib import Path

import pytest
from chat_models import CHATML, save_tokenizer
from data_files import jsonl, write

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.input_checks import applying
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.job.preflight.table import SETTINGS
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

RENDERED = "<|open|>user\nWhy?<|close|>\n<|open|>assistant\n"
BRIEF = '--data.chat_template_kwargs={"brief": true}'
SYSTEM = "--data.system_prompt=Be brief."


def job_of(*keys):
    return resolve(["--data.path=rows.jsonl", "--rl.eval_prompts=0", *keys])


@pytest.fixture
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    template = CHATML + "{{ 'In short:' if brief and add_generation_prompt }}"
    codec = Codec.of(save_tokenizer(tmp_path, chat_template=template))
    context = PluginContext(0, codec.tokenizer, tmp_path)

    def inputs(rows, *keys):
        write(Path("rows.jsonl"), jsonl(*({"answer": "1"} | row for row in rows)))
        job = job_of(*keys)
        return Inputs(job, context, codec, open_source(job.sections, context))

    return inputs


def chat(*roles, text="Why?"):
    return {"prompt": [{"role": role, "content": text} for role in roles]}


@pytest.mark.parametrize(
    ("row", "key", "error"),
    [
        (chat("system", "user"), SYSTEM, "system_prompt is not used.*Remove the key"),
        (chat("user"), '--data.ignore_columns=["sytem"]', "there is no column 'sytem'"),
        ({"prompt": RENDERED}, BRIEF, "'brief' does not apply.*remove that from"),
        (chat("user"), BRIEF.replace("brief", "breif"), "does not use 'breif'"),
    ],
)
def test_only_a_run_that_began_with_an_ignored_key_may_go_on(inputs, monkeypatch, row, key, error):
    opened = inputs([row], key)
    with pytest.raises(ConfigError, match=error):
        applying.require(opened, pytest.fail, SETTINGS)
    monkeypatch.setattr(f"{Inputs.__module__}.holds_run", lambda _: True)
    opened.earlier = job_of()
    with pytest.raises(ConfigError, match=error):  # the resume has added it
        applying.require(opened, pytest.fail, SETTINGS)
    opened.earlier = job_of(key)
    applying.require(opened, pytest.fail, SETTINGS)
    opened.dataset.begins_stage = True
    with pytest.raises(ConfigError, match=error):
        applying.require(opened, pytest.fail, SETTINGS)


def test_a_rows_argument_must_show_in_its_rendered_prompt(inputs):
    row = {"prompt": RENDERED, "chat_template_kwargs": {"brief": True}}
    with pytest.raises(ConfigError, match="line 1: .*'brief' does not apply.*ignore_columns"):
        applying.require(inputs([row]), pytest.fail, SETTINGS)
    ignored = f"--data.ignore_columns={json.dumps(['chat_template_kwargs'])}"
    applying.require(inputs([row], ignored), pytest.fail, SETTINGS)
    applied = inputs([row | {"prompt": f"{RENDERED}In short:"}], BRIEF)
    applying.require(applied, pytest.fail, SETTINGS)
    assert not applied.dataset.warnings


def test_one_row_outside_the_sample_may_need_the_system_prompt(inputs):
    rows = [chat(*["system"] * (n != 700), "user", text=str(n)) for n in range(1000)]
    opened = inputs(rows, SYSTEM)
    assert "is not used" in opened.dataset.warnings[0]
    applying.require(opened, pytest.fail, SETTINGS)
