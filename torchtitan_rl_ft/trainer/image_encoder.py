"""transformers' vision tower and projector of a model, without its decoder."""

from __future__ import annotations

from pathlib import Path
from typing import Any, override

import torch
from transformers import AutoConfig, AutoModel, vision_utils
from transformers.modeling_layers import GradientCheckpointingLayer

from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.images.tokens import ImageTokens
from torchtitan_rl_ft.models.platform.copies import to_device
from torchtitan_rl_ft.models.tower import image_processor, tower_inputs
from torchtitan_rl_ft.models.vision import SEEING_NAMES, vision_of
from torchtitan_rl_ft.models.wrapper import buffer_values
from torchtitan_rl_ft.trainer.process import heartbeat
from torchtitan_rl_ft.weights.carried import carried_tensors


class ImageEncoder(torch.nn.Module):
    """It takes one image at a time, so that features do not depend on the rest of a batch."""

    def __init__(self, folder: Path, device: torch.device, dtype: torch.dtype) -> None:
        """Draws no random numbers. Raises ModelConfigError, OSError."""
        super().__init__()
        vision = vision_of(folder)
        if vision is None:
            raise ModelConfigError(f"{folder} cannot take the batch's images: use {SEEING_NAMES}")
        self.vision, self._device, self._dtype = vision, device, dtype
        self._processor = image_processor(folder)
        config = AutoConfig.from_pretrained(folder, trust_remote_code=False)
        with torch.device("meta"):
            self.model: Any = AutoModel.from_config(config, attn_implementation="sdpa")
        delattr(self.model, "text_model" if vision.square else "language_model")
        self._load(folder)
        for module in self.modules():
            if isinstance(module, GradientCheckpointingLayer):
                module.register_forward_hook(lambda *_: heartbeat.report_progress())
        self.eval().requires_grad_(False)

    def _load(self, folder: Path) -> None:
        stored = {name.removeprefix("model."): t for name, t in carried_tensors(folder).items()}
        state = self.model.state_dict()
        for name, wanted in state.items():
            if name not in stored or stored[name].shape != wanted.shape:
                raise ModelConfigError(
                    f"{folder} lacks {name} of shape {list(wanted.shape)}, which config.json "
                    "implies: take the vision tower from the released model"
                )
            state[name] = stored[name].to(self._device, self._dtype, copy=True)
            heartbeat.report_progress()
        for module, name, value in buffer_values(self.model):
            setattr(module, name, value.to(self._device))
        self.model.load_state_dict(state, assign=True)

    @torch.no_grad()
    @override
    def forward(self, data: bytes, image: ImageTokens) -> torch.Tensor:
        """The features [tokens, width] of an image file: embeddings, then any from deepstack."""
        inputs = tower_inputs(self._processor, data, image.rows, image.columns, self.vision.unit)
        model, pixels = self.model, to_device(inputs["pixel_values"].to(self._dtype), self._device)
        if self.vision.square:
            return model.connector(model.vision_model(pixels[0]).last_hidden_state)[0]
        grid = inputs["image_grid_thw"]
        output = model.visual(pixels, grid, **self._qwen_indices(grid))
        return torch.cat([output.pooler_output, *output.get("deepstack_features", ())], dim=-1)

    def _qwen_indices(self, grid: torch.Tensor) -> dict[str, torch.Tensor]:
        """From a grid on a GPU, the tower would compute these with a wait in every layer."""
        tower, on_host = self.model.visual, {}
        merge = tower.spatial_merge_size
        found = {"position_ids": vision_utils.get_vision_position_ids(grid, merge)}
        if hasattr(tower, "window_size"):  # Qwen2.5-VL
            windows = vision_utils.get_vision_window_index(
                grid, merge, tower.window_size, tower.patch_size
            )
            found["window_index"], on_host["cu_window_seqlens"] = windows
        else:
            method = tower.interpolation_mode, tower.interpolation_align_corners
            taps = vision_utils.get_vision_interpolation_indices_and_weights(
                grid, tower.num_grid_per_side, *method, merge
            )
            found["interp_indices"], found["interp_weights"] = taps
        return {name: to_device(value, self._device) for name, value in found.items()} | on_host
