"""Engine arguments are read as SGLang reads them, and those that cannot work are refused."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
from config_jobs import GOOD, job
from start_rules import check

from torchtitan_rl_ft.config.derived.sglang_arguments import DEGREES, SGLangArguments, option
from torchtitan_rl_ft.config.planning.placement import engine_ranks
from torchtitan_rl_ft.models.tiny import make_tiny_model

QUANTIZED, DRAFT = "FP8 and other quantized engines", "engines with a draft model"

REFUSED = [
    ("--quantization fp8", QUANTIZED),
    ("--quantization=awq", QUANTIZED),
    ("--quantization unquant --quantization w8a8_int8", QUANTIZED),
    ("--load-f flash_rl", QUANTIZED),
    ("--modelopt-q=fp8", QUANTIZED),
    ("--quantize", QUANTIZED),
    ('--json-model {"quantization_config":{"quant_method":"fp8"}}', QUANTIZED),
    ("--speculative-algorithm EAGLE3", DRAFT),
    ("--speculative-al=nextn", DRAFT),
    ("--speculative-draft-model /draft", DRAFT),
    ("--speculative-draft-model-pa=/draft", DRAFT),
    ("--grpc-mode", "without the engine's key"),
    ("--metrics-server-port=9000", "without the engine's key"),
    ("--tokenizer-worker-num=2", "without the engine's key"),
]


def problems(tmp_path, words, tables=""):
    text = f"{GOOD.replace('engines = 2', '')}engine_args = {json.dumps(words)}\n{tables}"
    return check(job(tmp_path, text)).problems


@pytest.mark.parametrize(("text", "why"), REFUSED)
def test_unsupported_arguments_are_refused_by_name(tmp_path, text, why):
    [problem] = problems(tmp_path, text.split())
    assert problem.startswith("rollout.engine_args contains --") and why in problem
    assert "job.toml" in problem


@pytest.mark.parametrize(
    "text",
    [
        "--speculative-algorithm ngram --speculative-num-draft-tokens 4",
        "--quantization fp8 --quantization unquant",
        "--kv-cache-dtype fp8_e4m3 --quantization-param-path scales.json",
        "--model /m",
        "--tokenizer-worker-num 1",
    ],
)
def test_similar_arguments_are_allowed(tmp_path, text):
    assert problems(tmp_path, text.split()) == []


@pytest.mark.parametrize("text", ["--quantization fp8", "--speculative-draft-model /draft"])
def test_only_a_frozen_group_may_have_them(tmp_path, text):
    (tmp_path / "config.json").write_text("{}")
    arguments = f"engine_args = {json.dumps(text.split())}\n"
    regular = '[[rollout.groups]]\nname = "a"\n'
    frozen = f'[[rollout.groups]]\nname = "b"\nrole = "frozen"\nmodel = "{tmp_path}"\n'
    assert problems(tmp_path, [], regular + frozen + arguments) == []
    [problem] = problems(tmp_path, [], frozen + regular + arguments)
    assert problem.startswith("rollout.groups[1].engine_args contains --")


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("log-level: info\nquantization: fp8", QUANTIZED),
        ("tp-size: 2", "has --tp-size in its --config file"),
        ("speculative-algorithm: EAGLE", DRAFT),
        ("api-k: hunter2", "secrets do not belong"),
        ("api-key: [hunter2", "not valid YAML"),
        ("- hunter2", "must map options to values"),
        (None, "cannot be read"),
    ],
)
def test_sglangs_config_file_is_read_too(tmp_path, content, why):
    file = tmp_path / "sglang.yaml"
    if content is not None:
        file.write_text(content)
    [problem] = problems(tmp_path, ["--config", str(file)])
    assert why in problem and "hunter2" not in problem


@pytest.mark.parametrize("text", ["--tp 2", "--tp-s=2", "--tensor-par 2", "--tp 2 --dp 2"])
def test_abbreviated_degrees_count_as_devices(text):
    assert engine_ranks(text.split()) == 2


def test_the_command_line_overrides_the_config_file(tmp_path):
    (file := tmp_path / "sglang.yaml").write_text("quantization: fp8\nquantize-and-serve: false")
    assert problems(tmp_path, ["--quantization=unquant", "--config", str(file)]) == []


@pytest.mark.parametrize("mode", ["none", "rollout_only"])
def test_a_quantized_model_is_refused_with_and_without_trainers(tmp_path, mode):
    model = make_tiny_model(tmp_path / "model", seed=0)
    (model / "hf_quant_config.json").write_text("{}")
    given = (f"--model.hf_assets_path={model}", f"--rollout.debug_mode={mode}")
    found = check(job(tmp_path, GOOD, *given), starting=True).problems
    assert any("model.hf_assets_path" in p and "is quantized" in p for p in found)


def test_a_context_below_the_longest_sample_is_refused(tmp_path):
    def problems(length):
        return check(job(tmp_path, f'{GOOD}engine_args = ["--context-length={length}"]')).problems

    assert problems(24) == []
    [problem] = problems(23)
    assert "raise it to 24" in problem


PARSE = """
import argparse, json
from torchtitan_rl_ft.models.platform import sglang_cpu
sglang_cpu._stub_kernel_loader()
from sglang.srt.server_args import ServerArgs
parser = argparse.ArgumentParser()
ServerArgs.add_cli_args(parser)
actions, spellings = parser._option_string_actions, {}
for word in {name[:end] for name in actions for end in range(3, len(name) + 1)}:
    found = [actions[word]] if word in actions else [t[0] for t in parser._get_option_tuples(word)]
    if len(found) == 1:
        spellings[word] = found[0].option_strings[0]
print(json.dumps(spellings))
"""

READ = [
    *("--quantization", "--load-format", "--json-model-override-args", "--quantize-and-serve"),
    *("--modelopt-quant", "--modelopt-checkpoint-restore-path", "--context-length"),
    *("--speculative-algorithm", "--speculative-draft-model-path", "--api-key", "--admin-api-key"),
    *("--base-gpu-id", "--gpu-id-step", "--dtype"),
    *("--enable-dp-lm-head", "--moe-a2a-backend"),
]


@pytest.mark.extended
@pytest.mark.timeout(120)
def test_every_spelling_means_what_it_means_to_sglang():
    printed = subprocess.check_output([sys.executable, "-c", PARSE], text=True)
    spellings = json.loads(printed.splitlines()[-1])
    assert set(READ) <= set(spellings.values())
    for word, meant in spellings.items():
        read = [name for name in READ if SGLangArguments([f"{word}=x"]).value(name) == "x"]
        assert read == ([meant] if meant in READ else []), word
        is_degree = meant in ("--tp-size", "--pp-size")
        assert engine_ranks([f"{word}=2"]) == (2 if is_degree else 1), word
        degrees = [names[0] for names in DEGREES.values() if option([f"{word}=2"], names)]
        assert degrees == [names[0] for names in DEGREES.values() if meant in names], word
