"""`data.chat_template` replaces the model's templates in the folder that all roles read."""

import json
from pathlib import Path

import pytest
from support.chat_models import CHATML
from support.tool_models import TOOL_CHATML, save_tool_model
from transformers import AutoTokenizer

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.job.resuming import require_same_model
from torchtitan_rl_ft.job.setup import prepare_model
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec

OWN = "{% for m in messages[::1] %}\né/{{ m.role }}\n{{ m.content }}<fill>{% endfor %}\n>\n"
ASKED, EXPECTED = [{"role": "user", "content": "Why?"}], "é/user\nWhy?<fill>>"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_tool_model(Path("model"), None)
    for name in ("job", "run"):
        Path(name).mkdir()
    Path("job/own.jinja").write_text(OWN)
    Path("job/rows.jsonl").write_text('{"prompt": "Why?", "answer": "1"}')
    Path("job/job.toml").write_text(
        'model.hf_assets_path = "./model"\njob.dump_folder = "run"\nrl.eval_prompts = 0\n'
        'data = {path = "rows.jsonl", chat_template = "own.jinja"}'
    )


def job(*keys):
    return resolve(["--job.config_file=job/job.toml", *keys])


def prepared(*keys):
    prepare_model(job(*keys))
    return model_folder(job(*keys))


@pytest.mark.parametrize("keys", [[], [f"--data.chat_template={OWN}"]], ids=["file", "text"])
@pytest.mark.parametrize("has_templates", [False, True])
def test_it_replaces_all_templates_and_ends_a_turn(keys, has_templates):
    if has_templates:
        (save_tool_model(Path("model")) / "additional_chat_templates").mkdir()
        for name in ("chat_template", "additional_chat_templates/tool_use"):
            Path(f"model/{name}.jinja").write_text(CHATML)
    folder = prepared(*keys)
    theirs = AutoTokenizer.from_pretrained(folder)
    for tools in (None, [{"name": "f"}]):
        assert ChatTemplate.of(folder).render(ASKED, {"tools": tools}) == EXPECTED
        assert theirs.apply_chat_template(ASKED, tools=tools, tokenize=False) == EXPECTED
    assert Codec.of(folder).end_ids[0] == theirs.convert_tokens_to_ids("<fill>")


def test_a_file_from_windows_reads_the_same():
    Path("job/own.jinja").write_text(OWN, "utf-8-sig", newline="\r\n")
    assert (prepared() / "chat_template.jinja").read_bytes() == OWN.encode()


def test_a_file_in_another_encoding_is_refused():
    Path("job/own.jinja").write_text(OWN, "utf-16")
    with pytest.raises(ConfigError, match="own.jinja:1: not UTF-8 text; save the file as UTF-8"):
        prepared()


def test_preview_gives_a_base_model_tools(capsys):
    Path("tools.py").write_text('def now() -> str:\n    """The time."""\n    return "noon"')
    keys = [f"--data.chat_template={TOOL_CHATML}", "--environment.tools=tools.py:now"]
    assert cli.main(["preview", "job/job.toml", "--json", *keys]) == 0
    assert json.loads(capsys.readouterr().out)["prompt"].startswith("<|open|>tools\n")


@pytest.mark.parametrize("command", ["preview", "check --quick"])
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"{{ messages }}\r\n\r\n{% if %}", "own.jinja, line 3: the chat template is not valid"),
        (b"\n{{ messages | nothing }}", "own.jinja, line 2"),
        (b"\n\xe9{{ messages }}", "own.jinja:2: not UTF-8"),
        (b"", "must read `messages`"),
        (None, "No such file"),
    ],
)
def test_a_bad_file_gets_one_error(capsys, command, content, message):
    Path("job/own.jinja").unlink()
    if content is not None:
        Path("job/own.jinja").write_bytes(content)
    assert cli.main([*command.split(), "job/job.toml"]) == 2
    errors = capsys.readouterr().err
    assert message in errors and errors.count("error:") == 1


def test_a_resume_takes_the_same_text_in_any_form_and_no_other():
    prepared()
    record_model(job(), fresh=True)
    require_same_model(job(), job(f"--data.chat_template={OWN}"))
    Path("job/own.jinja").write_text(CHATML)
    for keys in ([], ["--data.chat_template="], ["--data.chat_template=gone.jinja"]):
        with pytest.raises(ConfigError, match="data.chat_template.*the run's copy is"):
            require_same_model(job(), job(*keys))
