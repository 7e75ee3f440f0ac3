"""The rotary embedding that a config.json describes, as transformers 4 or 5 writes it."""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan_rl_ft.models.hf_config import HFConfig, number, unsupported

_ORIGINAL = "original_max_position_embeddings"

# Scaling type -> parameter -> default. None means that the parameter is required.
_SCALINGS: dict[str, dict[str, float | None]] = {
    "default": {},
    "linear": {"factor": None},
    "llama3": {"factor": None, "low_freq_factor": None, "high_freq_factor": None, _ORIGINAL: None},
    "yarn": {"factor": None, "beta_fast": 32, "beta_slow": 1, "attn_factor": 1, _ORIGINAL: None},
}
_WITHOUT_EFFECT = {"partial_rotary_factor": 1, "truncate": True}


@dataclass(frozen=True)
class Rope:
    theta: float
    scaling: str
    parameters: dict[str, float]
    """Parameters of the scaling, under their names in config.json."""


def read_rope(hf: HFConfig, default_theta: float | None = None) -> Rope:
    """Raises ModelConfigError."""
    field, table = _table(hf)
    scaling = table.get("rope_type", table.get("type", "default"))
    if str(scaling) not in _SCALINGS:
        raise unsupported(f"{field}.rope_type", scaling, f"only {', '.join(_SCALINGS)}")
    known = _SCALINGS[scaling]
    for key in sorted(table.keys() - {"rope_type", "type", "rope_theta", *known}):
        if table[key] not in (None, _WITHOUT_EFFECT.get(key)):
            takes = ", ".join(known) or "no parameters"
            raise unsupported(f"{field}.{key}", table[key], f"type {scaling} takes {takes}")
    named = {f"{field}.{key}": value for key, value in table.items()}
    parameters = {key: number(named, f"{field}.{key}", default) for key, default in known.items()}
    if parameters.get("factor", 1) < 1:
        raise unsupported(f"{field}.factor", table["factor"], "at least 1")
    if _ORIGINAL in known and hf.get(_ORIGINAL) not in (None, parameters[_ORIGINAL]):
        raise unsupported(_ORIGINAL, hf[_ORIGINAL], f"only the value in {field}")
    return Rope(rope_theta(hf, default_theta), scaling, parameters)


def rope_theta(hf: HFConfig, default: float | None = None) -> float:
    """A wrong theta loads silently, so it is required unless the family has a default."""
    _, table = _table(hf)
    return number(table if "rope_theta" in table else hf, "rope_theta", default)


def _table(hf: HFConfig) -> tuple[str, HFConfig]:
    field = "rope_scaling" if hf.get("rope_scaling") else "rope_parameters"
    table = hf.get(field) or {}
    if not isinstance(table, dict):
        raise unsupported(field, table, "only an object")
    return field, table
