"""Scales the default limits of a transfer and an install with the size of the model."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.published import ITEM_BYTES, trained_dtype
from torchtitan_rl_ft.config.resolve import DEFAULT, Resolved
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import stored_parameters

KEYS = ("rollout.install_timeout_s", "weights.fetch_timeout_s")


def with_scaled_limits(resolved: Resolved) -> Resolved:
    """The job as serving runs it. Values that were set stay as they are. The result must not
    identify a session, which compares these keys between jobs."""
    largest = stored_parameters(model_folder(resolved)) * ITEM_BYTES[trained_dtype(resolved)]
    for key in KEYS:
        if resolved.origins[key] == DEFAULT:
            limit_s = scaled_s(resolved.get(key), largest)
            resolved = resolved.with_choice(key, limit_s, "for the size of the model")
    return resolved
