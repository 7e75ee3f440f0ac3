"""Commands, flags, configuration keys and exit codes of the releases."""

import importlib.metadata
import json
import re
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from tokenizers import Tokenizer, decoders, models

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.exit_codes import ExitCode

from . import surface
from .harness import unpack
from .in_process import InProcessWorkspace
from .releases import FIRST, RELEASES, THIRD

KEYS = [row for release in RELEASES for row in release.pinned("keys").items()]
CONFIGS = [(release, file) for release in RELEASES for file in release.configs]

NEW_DEFAULTS = {
    # A job only waits longer for a service, and then exits as before.
    ("environment.outage_timeout_s", "300.0"): "1800.0",
}
"""The only defaults that may differ, by key and released default."""


@pytest.fixture
def output(capsys):
    """What a command prints, without the cost of a process."""

    def run(*words):
        with pytest.raises(SystemExit) as ended:
            sys.exit(cli.main(words))
        assert ended.value.code == 0
        return capsys.readouterr().out

    return run


def test_the_command_is_installed():
    scripts = importlib.metadata.distribution("torchtitan_rl_ft").entry_points
    assert callable(scripts["torchtitan"].load())


@pytest.mark.parametrize("command", RELEASES[-1].commands)
def test_flags(output, command):
    released = {flag for r in RELEASES for flag in r.pinned("flags").get(command, [])}
    assert released <= set(surface.flags(output, command))


def test_exit_codes(workspace):
    released = {"DONE": 0, "FAILED": 1, "CONFIG": 2, "NUMERIC": 3, "WRONG_RESULT": 4}
    released |= {"REQUEUE": 75, "INTERRUPTED": 130}
    assert {name: ExitCode[name] for name in released} == released
    for words in ("run", "run absent.toml", "check rl_ft.toml --training.stepz 1", "report absent"):
        done = workspace.command(*words.split())
        assert done.returncode == 2 and "torchtitan: error: " in done.stderr, words


def alternatives(kind):
    """`one of 'a', 'b' or none` as a set, so that a type may grow."""
    return set(re.split(r", | or | \| ", kind.removeprefix("one of ")))


@pytest.mark.parametrize("section", sorted({key.partition(".")[0] for key, _ in KEYS}))
def test_keys_keep_their_defaults_and_types(output, section):
    found = surface.keys(output, section)
    for key, (default, kind) in KEYS:
        if key.startswith(f"{section}."):
            assert found[key][0] == NEW_DEFAULTS.get((key, default), default), key
            accepted = alternatives(found[key][1])
            for lost in alternatives(kind) - accepted:
                assert lost.startswith("'") and "str" in accepted, f"{key} no longer takes {lost}"


@pytest.mark.parametrize(("release", "file"), CONFIGS, ids=[f"{r}-{f.stem}" for r, f in CONFIGS])
def test_released_files_resolve_as_before(tmp_path, release, file):
    column = release.configs.index(file)
    released = {key: row[column] for key, row in release.pinned("values").items()}
    released = {key: NEW_DEFAULTS.get((key, value), value) for key, value in released.items()}
    if released.get("rollout.placement") == "colocated" and "async_mode" not in file.read_text():
        released["checkpoint.async_mode"] = "async"  # the same checkpoints, in the background
    found = surface.values(InProcessWorkspace(tmp_path), file)
    assert {key: found.get(key) for key in released} == released


@pytest.mark.extended
@pytest.mark.parametrize("name", sorted({file.name for _, file in CONFIGS}))
def test_released_files_are_still_shipped(tmp_path, name):
    released = {key for release in RELEASES for key in release.pinned("values")}
    assert released <= surface.values(InProcessWorkspace(tmp_path), name).keys()


def test_spellings_on_the_command_line(workspace):
    found = surface.values(
        workspace,
        *("--job.config_file", FIRST.folder / "configs/rl_ft.toml", "--dump_folder", "elsewhere"),
        *("--training.steps=7", "--rl.groups-per-step", "8", "--debug.seed", "none"),
        *("--recovery.autoresume", "--observability.no-status-page"),
        *("--rollout.stop_token_ids", "1,2", "--rollout.engine_args", '["--enable-metrics"]'),
    )
    expected = {
        "job.dump_folder": "elsewhere",
        "training.steps": "7",
        "rl.groups_per_step": "8",
        "debug.seed": "none",
        "recovery.adlr_autoresume": "true",
        "observability.status_page": "false",
        "rollout.stop_token_ids": "[1, 2]",
        "rollout.engine_args": '["--enable-metrics"]',
    }
    assert {key: found[key] for key in expected} == expected


def test_another_package_adds_a_section(workspace):
    package = workspace.path / "released_plugin-1.0.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Name: released_plugin\nVersion: 1.0\n")
    (package / "entry_points.txt").write_text(
        "[torchtitan_rl_ft.sections]\ngreeting = released_plugin:GreetingSection\n"
    )
    listing = workspace.output("check", "--quick", "rl_ft.toml", "--greeting.text", "hi")
    assert "greeting.text\thi\tcommand line" in listing.splitlines()


CALL = '<tool_call>{"name": "double", "arguments": {"number": 21}}</tool_call>'


@pytest.mark.extended
@pytest.mark.parametrize(
    ("key", "name", "reply", "reward"),
    [("tools", "double", CALL, 1), ("factory", "Doubler", CALL, 29), ("agent", "agent", "0", 15)],
    ids=["tools", "factory", "agent"],
)
def test_each_form_of_environment_plays(workspace, key, name, reply, reward):
    model = unpack(workspace.path, THIRD).with_name("model")
    tokens = ["<pad>", "<bos>", "<eos>", *map(chr, range(10, 127))]  # calls need letters
    tokenizer = Tokenizer(models.BPE({token: i for i, token in enumerate(tokens)}, []))
    tokenizer.add_special_tokens(tokens[:3])
    tokenizer.decoder = decoders.Fuse()
    tokenizer.save(str(model / "tokenizer.json"))
    config = json.loads((model / "config.json").read_text())
    config |= {"vocab_size": len(tokens), "max_position_embeddings": 4096}
    (model / "config.json").write_text(json.dumps(config))
    weights, table = load_file(model / "model.safetensors"), np.ones((len(tokens), 64), np.float32)
    weights |= {"model.embed_tokens.weight": table, "lm_head.weight": table}
    save_file(weights, model / "model.safetensors")
    (workspace.path / "job.toml").write_text(
        'model.hf_assets_path = "./model"\ndata.path = "data.jsonl"\nrl.reward = "exact_match"\n'
        "rollout.max_prompt_tokens = 1024\n"
    )
    played = workspace.json(
        *("preview", "job.toml", f"--environment.{key}", f"released_environments:{name}"),
        *("--response", reply, "--response", "07"),
    )
    assert [message["content"] for message in played["turns"][0]["messages"]] == ["42"]
    assert (played["outcome"], played["reward"]) == ("done", reward)


@pytest.mark.extended
def test_doctor_json(workspace):
    done = workspace.command("doctor", "--json")
    report = json.loads(done.stdout)
    assert done.returncode == (0 if report["ok"] else 1)
    assert report["findings"][0].keys() >= {"name", "ok", "text", "mend"}
