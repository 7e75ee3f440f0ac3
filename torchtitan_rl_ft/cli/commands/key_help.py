"""`torchtitan help`: list the configuration keys, or explain those of one section."""

from __future__ import annotations

import textwrap

from torchtitan_rl_ft.config.errors import ConfigError, near_miss
from torchtitan_rl_ft.config.registry import base_default
from torchtitan_rl_ft.config.schema.help_texts import help_texts, own_markers
from torchtitan_rl_ft.config.schema.keys import load_schema

WIDTH = 96
INDENT = "    "

COMMON_KEYS = {
    "job.dump_folder": "run folder, for checkpoints, logs and the trained model",
    "model.hf_assets_path": "initial model: a Hugging Face folder or hub name",
    "lora.rank": "rank of a LoRA adapter; 0 trains all weights",
    "data.path": "prompts: a file, a folder or a Hugging Face data set",
    "data.prompt_key": "column with the prompt",
    "data.answer_key": "column with the reference answer",
    "data.system_prompt": "system message for prompts that have none",
    "environment.tools": "functions that the model can call, as file.py:name",
    "rl.reward": "reward function: file.py:name, exact_match, math or code",
    "rl.groups_per_step": "prompts per step",
    "rl.samples_per_prompt": "responses per prompt",
    "rl.eval_interval": "steps between evaluations",
    "rollout.max_prompt_tokens": "maximum length of a prompt",
    "rollout.max_response_tokens": "maximum length of a response",
    "rollout.engines": "number of SGLang engines",
    "fault_tolerance.replica_groups": "number of trainer groups, each with a copy of the model",
    "fault_tolerance.ranks_per_group": "processes in each trainer group",
    "training.steps": "number of training steps",
    "training.local_batch_size": "rows per micro-batch; lower it to save memory",
    "optimizer.lr": "learning rate",
}


def list_keys() -> None:
    print("Keys that most jobs set, in the TOML file or as --section.key VALUE:\n")
    width = max(map(len, COMMON_KEYS))
    for path, meaning in COMMON_KEYS.items():
        print(f"  {path:{width}}  {meaning}")
    print("\nAll keys:\n")
    for section in load_schema().sections.values():
        keys = ", ".join(section.listed)
        print(textwrap.fill(f"[{section.name}] {keys}", WIDTH, subsequent_indent=INDENT))
    print("\n`torchtitan help SECTION` explains a section's keys, with their types and defaults.")


def explain_section(name: str) -> None:
    sections = load_schema().sections
    section = sections.get(name.strip("[]").replace("-", "_"))
    if section is None:
        raise ConfigError(
            f"unknown section [{name}]{near_miss(name, sections)}; `torchtitan help` lists them"
        )
    texts = help_texts(section)
    for key in section.listed.values():
        print(f"{key.path} = {key.default!r}  ({key.type})")
        _indented(texts.get(key.name, ""))
        default = base_default(key)
        if default != key.default:
            _indented(f"Default in this package: {default!r}. The value above is TorchTitan's.")
        for marker in own_markers(section, key):
            _indented(marker.note)
    if section.markers:
        print(f"\nEvery key of [{section.name}]:")
        for marker in section.markers:
            _indented(marker.note)


def _indented(text: str) -> None:
    if text:
        print(textwrap.fill(text, WIDTH, initial_indent=INDENT, subsequent_indent=INDENT))
