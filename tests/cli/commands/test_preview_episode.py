"""`preview`, and the input checks of `check` and `run`, with an environment."""

import asyncio
import json
import sys
from pathlib import Path

import pytest
from tool_models import call_text, save_tool_model

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.job.preflight.input_checks.rewards import check_reward_in_worker
from torchtitan_rl_ft.job.preflight.inputs import check_data, check_inputs
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

pytestmark = pytest.mark.extended

SOURCE = r'''
def note(what):
    with open("calls.txt", "a") as file:
        print(what, file=file)

def lookup() -> str:
    """Get the record."""
    note("lookup")
    return "Kyoto\x1b[2J"

def after_a_call(completions, **kwargs):
    return [float(len(messages) > 1) for messages in completions]

class Counter:
    def reset(self):
        note("reset")
        self.total = 0
        return "Count up."

    def add(self, n: int) -> str:
        """Add a number.

        Args:
            n: The number.
        """
        note("add")
        self.total += n
        return f"now {self.total}"

    def get_reward(self):
        return self.total

class Timed(Counter):
    def reset(self):
        return super().reset() + __import__("time").strftime(" It is %H:%M:%S.")

class Broken(Counter):
    def reset(self):
        note("reset")
        raise OSError("no board\x1b[2J")
'''
GAME = ("--environment.factory", "game.py:Counter")
TOOLS = ("--environment.tools", "game.py:lookup", "--data.path", "rows.csv", "--rl.eval_prompts=0")
ADD = call_text("add", n=2)


@pytest.fixture(autouse=True)
def codec(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("game.py").write_text(SOURCE)
    Path("calls.txt").touch()
    Path("rows.csv").write_text("question,answer\nWhere?,Kyoto\n")
    Path("job.toml").write_text('[model]\nhf_assets_path = "model"\n')
    return Codec.of(save_tool_model(tmp_path / "model"))


@pytest.fixture
def preview(capfd):
    def run(*keys, replies=()):
        flags = [word for reply in replies for word in ("--response", reply)]
        return cli.main(["preview", "job.toml", *keys, *flags]), *capfd.readouterr()

    return run


def job(*keys):
    return resolve(["--job.config_file", "job.toml", *keys])


def calls():
    return Path("calls.txt").read_text().split()


def test_without_replies_the_prompt_after_reset_is_shown(preview):
    code, out, err = preview(*GAME, "--data.system_prompt", "Be brief.", "--json")
    assert (code, err, calls()) == (0, "", ["reset"])
    found = json.loads(out)
    assert all(part in found["prompt"] for part in ("Add a number.", "Be brief.", "Count up."))
    assert found["prompt_tokens"]["max"] == len(found["prompt_ids"]) and "reward" not in found


def test_settings_without_effect_are_named(preview):
    limit = ("--environment.max_reply_tokens", "5000")
    code, _, err = preview(*GAME, *limit, "--data.chat_template_kwargs", '{"thinking": false}')
    assert code == 2 and "none for another turn" in err and "does not use 'thinking'" in err


def test_only_replies_carry_loss(preview, codec):
    _, out, err = preview(*GAME, "--json", replies=[ADD, "--rl.done", "unused"])
    found = json.loads(out)
    assert (found["outcome"], found["reward"], calls()) == ("done", 2, ["reset", "add"] * 2)
    assert found["replay_difference"] == ""
    assert found["turns"][0]["calls"][0]["function"] == {"name": "add", "arguments": {"n": 2}}
    assert "<tool_response>now 2</tool_response>" in found["turns"][0]["observation"]
    trained = [i for i, loss in zip(found["response_ids"], found["loss_mask"], strict=True) if loss]
    assert trained == codec.encode(f"{ADD}<|close|>--rl.done<|close|>")
    assert "ended after 2 of the 3 replies" in err


@pytest.mark.parametrize(
    ("keys", "outcome", "reward"),
    [
        ((), "unfinished", 4),
        (("--environment.max_turns", "2"), "max_turns", 4),
        (("--environment.max_reply_tokens", "9"), "length", 0),
    ],
)
def test_an_episode_is_scored_as_it_stands(preview, keys, outcome, reward):
    _, out, err = preview(*GAME, *keys, "--json", replies=[ADD, ADD])
    assert [json.loads(out)[key] for key in ("outcome", "reward")] == [outcome, reward]
    assert ("even a short tool call takes" in err) == (outcome == "length")


def test_tool_output_reaches_the_terminal_as_text(preview):
    code, out, _ = preview(*TOOLS, replies=[call_text("lookup") + call_text("fly"), "Kyoto"])
    assert code == 0 and "Kyoto\\x1b[2J" in out and "\x1b" not in out
    assert "calls 1          lookup {}\n                 not run: " in out
    assert "reward           1\n" in out and calls() == ["lookup"]  # functions are not replayed


def test_a_replay_shows_its_first_difference(preview):
    timed = ("--environment.factory", "game.py:Timed")
    code, _, err = preview(*timed, replies=[ADD])
    assert code == 0 and "message 1 (user) changed from 'Count up. It is " in err
    assert "environment.replay_ignore" in err
    _, out, err = preview(*timed, "--environment.replay_ignore", r"\d{1,2}:\d+:\d+", replies=[ADD])
    assert "replay           a new instance gave the same results" in out and not err


def test_a_bad_pattern_is_one_error(preview):
    code, _, err = preview(*GAME, "--environment.replay_ignore", "(took")
    assert code == 2 and "'(took' is not a regular expression" in err and not calls()


@pytest.mark.parametrize(
    ("name", "message", "made"),
    [("Countr", "did you mean 'Counter'", []), ("Broken", "OSError: no board", ["reset"])],
)
def test_a_broken_environment_is_one_error(preview, name, message, made):
    code, _, err = preview("--environment.factory", f"game.py:{name}")
    (error,) = err.splitlines()
    assert (code, calls()) == (2, made) and message in error and "\x1b" not in error


def test_check_resets_once_and_measures_that_prompt(preview, codec):
    n = len(codec.encode(json.loads(preview(*GAME, "--json")[1])["prompt"]))
    with pytest.raises(ConfigError, match=rf"too long \({n} to {n} tokens\): raise rollout"):
        check_inputs(job(*GAME, "--rollout.max_prompt_tokens", str(n - 1)), print)
    assert calls() == ["reset", "reset"]


def test_a_reward_may_require_a_call():
    line = check_inputs(job(*TOOLS, "--rl.reward", "game.py:after_a_call"), pytest.fail)
    assert line.endswith("tools: lookup) gets reward 0") and not calls()


def test_the_checks_of_a_run_do_not_even_import_the_environment(codec):
    Path("game.py").write_text(SOURCE + "note('import')")
    resolved = job(*GAME, *TOOLS, "--rl.reward", "game.py:after_a_call")
    check_data(resolved, pytest.fail)
    context = PluginContext(0, codec.tokenizer, Path("model"))
    inputs = Inputs(resolved, context, codec, open_source(resolved.sections, context))
    asyncio.run(check_reward_in_worker(inputs, pytest.fail))
    assert not calls()
