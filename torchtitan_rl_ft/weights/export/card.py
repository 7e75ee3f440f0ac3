"""The model card of an export, in the Hugging Face Hub's format.

A card is written to be published, and any text of a job can hold a path or a secret. So it has only
numbers, fixed choices, the names of evaluation sets, and the name under which the Hub has supplied
the initial model.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base.events import evaluation_file
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.hub import HubModel
from torchtitan_rl_ft.weights import initial_checkpoint

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

CARD_FILE = "README.md"

SETTINGS = (
    "rl.mode",
    "rl.groups_per_step",
    "rl.samples_per_prompt",
    "rl.updates_per_batch",
    "rl.kl_coef",
    "rl.seed",
    "optimizer.lr",
    "rollout.temperature",
    "rollout.max_response_tokens",
)
"""Each is a number or a fixed choice."""

_SEAL = "<!-- A later export replaces this card unless you edit it. {} -->\n"
_SEAL_BYTES = len(_SEAL.format("0" * 16))


def model_card(job: Resolved, record: Mapping[str, Any], *, adapter: bool = False) -> str:
    """The card for the weights that `record`, the content of `export.json`, describes."""
    base, lora, step = _hub_model(job), job.sections.lora, record.get("step")
    head = [f"library_name: {'peft' if adapter else 'transformers'}"]
    start = "a local model"
    if base is not None:
        head.append(f"base_model: {json.dumps(base.name)}")
        head.append(f"base_model_relation: {'adapter' if adapter else 'finetune'}")
        start = f"`{base.name}` (commit `{base.commit}`)"
    if initial_checkpoint.is_used(job) or lora.adapter_path:
        start = f"earlier trained weights of {start}"
    what = "LoRA adapter" if adapter else "Model"
    merged = " Its LoRA adapter is merged into the weights." * (lora.enabled and not adapter)
    keys = [
        *([] if job.sections.rl.loss_function else ["rl.loss"]),
        *SETTINGS,
        *(["lora.rank", "lora.alpha"] if lora.enabled else []),
    ]
    values = {key: job.get(key) for key in keys if key not in job.missing}
    lines = [
        *("---", *head, "tags:", "- reinforcement-learning", "- torchtitan_rl_ft", "---", ""),
        f"# {what} after step {step} of reinforcement learning",
        "",
        f"It was trained from {start}, and exported by torchtitan_rl_ft {__version__}.{merged}",
        *_results(job, record),
        *("", "## Settings", "", "The run had these values at the time of the export.", ""),
        *("| key | value |", "|---|---|"),
        *(f"| `{key}` | {value} |" for key, value in values.items() if value is not None),
    ]
    text = "\n".join(lines) + "\n\n"
    return text + _seal(text.encode())


def is_users(card: Path) -> bool:
    """Whether the user has written or edited this card. Raises OSError."""
    if card.is_symlink() or not card.is_file():
        return os.path.lexists(card)
    data = card.read_bytes()
    return data[-_SEAL_BYTES:] != _seal(data[:-_SEAL_BYTES]).encode()


def _seal(text: bytes) -> str:
    return _SEAL.format(hashlib.sha256(text).hexdigest()[:16])


def _hub_model(job: Resolved) -> HubModel | None:
    """The form of `model.hf_assets_path` does not tell: a relative path can look like a name."""
    try:
        found = HubModel.installed_in(job.run_folder.model)
    except (ModelConfigError, OSError):
        return None
    return found if found and found.name == job.sections.model.hf_assets_path else None


def _results(job: Resolved, record: Mapping[str, Any]) -> Iterator[str]:
    path = job.run_folder.evaluation(record.get("step", 0))
    figures = evaluation_file.of_policy(path, str(record.get("token")))
    if "eval_reward" in record:  # the best model is exported before its evaluation is stored
        name = job.sections.export.best_set
        of = f" `{name}`" if name else ""
        yield f"\nIts mean reward on the held-out prompts{of} is {record['eval_reward']:.3f}."
    elif figures and not figures.get("incomplete"):
        yield from ("", "## Held-out results", "")
        yield from ("| set | prompts | mean reward | accuracy |", "|---|---|---|---|")
        for name, each in figures.get("sets", {"all": figures}).items():
            reward = "" if each["reward/mean"] is None else f"{each['reward/mean']:.3f}"
            accuracy = "" if each.get("accuracy") is None else f"{each['accuracy']:.1%}"
            if accuracy and (count := each.get("accuracy_prompts")) not in (None, each["prompts"]):
                accuracy += f" on {count} prompts"
            yield f"| `{name}` | {each['prompts']} | {reward} | {accuracy} |"
