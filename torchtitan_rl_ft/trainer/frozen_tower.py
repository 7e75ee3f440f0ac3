"""Computes the features of a micro-batch's images. Each rank has a whole vision tower, outside the
trained model, so it needs no collective, and no heal or checkpoint carries it.

Dimension key: B = 1 micro-batch, S positions, T tokens of an image, D width of the features.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import torch

from torchtitan_rl_ft.config.planning.passes import FEATURE_CACHE
from torchtitan_rl_ft.models.images.packs import read_image
from torchtitan_rl_ft.models.images.tokens import ImageTokens
from torchtitan_rl_ft.trainer.guards.state_hashes import hashes
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch


class FrozenTower(torch.nn.Module):
    """Empty until the first image."""

    def __init__(self, model: Path, images: Path, device: torch.device, dtype: torch.dtype) -> None:
        super().__init__()
        self._model, self._images, self._device, self._dtype = model, images, device, dtype
        self._features: dict[ImageTokens, torch.Tensor] = {}  # the last used is last
        self.encoder: Any = None
        self._loaded_hashes: list[int] = []

    def with_features(self, micro_batch: MicroBatch) -> MicroBatch:
        """Raises ImageLost, ModelConfigError."""
        if not micro_batch.images:
            return micro_batch
        found = {image: self._features_of(image) for _, image in micro_batch.images}
        kept = sum(features.nbytes for features in self._features.values())
        while kept > FEATURE_CACHE and len(self._features) > len(found):
            kept -= self._features.pop(next(iter(self._features))).nbytes
        first_TD = next(iter(found.values()))
        features_BSD = first_TD.new_zeros(*micro_batch.input_BS.shape, first_TD.shape[1])
        for start, image in micro_batch.images:
            features_BSD[0, start : start + image.length] = found[image]
        rope_3S = micro_batch.rope_3S if self.encoder.vision.mrope else None
        return dataclasses.replace(micro_batch, features_BSD=features_BSD, rope_3S=rope_3S)

    def changes(self) -> list[str]:
        """The tensors that differ from what was loaded."""
        if self.encoder is None:
            return []
        tensors = self.encoder.state_dict()
        found = zip(tensors, hashes(tensors), self._loaded_hashes, strict=True)
        return [name for name, now, loaded in found if now != loaded]

    def forget_images(self) -> None:
        self._features.clear()

    def unload(self) -> None:
        self.encoder, self._features = None, {}

    def _features_of(self, image: ImageTokens) -> torch.Tensor:
        if self.encoder is None:
            from torchtitan_rl_ft.trainer.image_encoder import ImageEncoder  # slow to import

            encoder = ImageEncoder(self._model, self._device, self._dtype)
            self.encoder, self._loaded_hashes = encoder, hashes(encoder.state_dict())
        features_TD = self._features.pop(image, None)
        if features_TD is None:
            features_TD = self.encoder(read_image(self._images, image.digest), image)
        self._features[image] = features_TD
        return features_TD
