"""The files of examples/lookup agree with each other and with the package."""

import json
import runpy
from pathlib import Path

from support.chat_models import save_tokenizer

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.plugins.protocols import Prompt

EXAMPLE = Path(__file__).parents[3] / "examples" / "lookup"


def rows(split):
    return [json.loads(line) for line in (EXAMPLE / f"{split}.jsonl").read_text().splitlines()]


def test_only_the_tool_tells_the_answer():
    lookup = runpy.run_path(str(EXAMPLE / "lookup.py"))["lookup"]
    for row in rows("train") + rows("test"):
        name = row["prompt"][-1]["content"].split()[2]
        assert f" to {row['answer']}" in lookup(name)
        assert row["answer"] not in str(row["prompt"])
    assert not {row["answer"] for row in rows("train")} & {row["answer"] for row in rows("test")}


def test_transformers_scores_the_prompt_of_training(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    score, messages = runpy.run_path(str(EXAMPLE / "score.py")), rows("test")[0]["prompt"]
    chat = ChatFormat(Sections(), Codec.of(save_tokenizer(tmp_path)), tmp_path, print)
    tools = [score["get_json_schema"](score["lookup"])]
    tokenizer = score["AutoTokenizer"].from_pretrained(tmp_path)
    expected = tokenizer.apply_chat_template(
        score["with_tools"](messages), add_generation_prompt=True, return_dict=False
    )
    assert chat.open(Prompt("", raw=messages), messages, tools).prompt_ids == expected
