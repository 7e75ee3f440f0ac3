"""The settings of a job that an export needs in order to behave as the model did in training."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.models.hf_config import read_hf_config, read_json
from torchtitan_rl_ft.models.served_model import text_config
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.weights.export.processors import image_limit

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

GENERATION_FILE = "generation_config.json"

STOP_STRINGS = "trained_stop_strings"
"""The generation config's entry for `rollout.stop`. With transformers' own `stop_strings`, every
`generate` and pipeline would raise unless its caller passes a tokenizer."""


@dataclass(frozen=True)
class AsTrained:
    """What a job adds to its initial model's files.

    Attributes:
        max_pixels: The limit on an image's size, if the job's data has images.
        stop_ids: The tokens that end a response, besides the model's own.
        stop_strings: The strings that end a response.
    """

    max_pixels: int | None = None
    stop_ids: Sequence[int] = ()
    stop_strings: Sequence[str] = ()

    @classmethod
    def of(cls, job: Resolved) -> AsTrained:
        """Raises OSError."""
        rollout = job.sections.rollout
        return cls(image_limit(job), rollout.stop_token_ids, rollout.stop_strings)

    def generation_config(self, model: Path) -> dict[str, Any]:
        """Return the generation config of the folder `model`, changed to stop where training did.

        Raises ModelConfigError.
        """
        if (model / GENERATION_FILE).exists():
            config = read_json(model / GENERATION_FILE)
        else:
            text = text_config(read_hf_config(model))
            config = {k: text.get(k) for k in ("bos_token_id", "eos_token_id", "pad_token_id")}
        # Training ends an answer at any of the end tokens, so the trained model may use any of
        # them. List them all, or generation with the export might not stop.
        listed = config.get("eos_token_id")
        if listed is None:
            listed = []
        elif not isinstance(listed, list):
            listed = [listed]
        missing = [i for i in Codec.of(model, self.stop_ids).end_ids if i not in listed]
        if missing:
            config["eos_token_id"] = [*listed, *missing]
        for key in ("stop_strings", STOP_STRINGS):  # training ignores those of the initial model
            config.pop(key, None)
        if self.stop_strings:
            config[STOP_STRINGS] = list(self.stop_strings)
        return config


UNCHANGED = AsTrained()
"""For a model that takes no settings from a job."""
