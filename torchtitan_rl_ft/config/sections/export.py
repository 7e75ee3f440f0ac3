"""The `[export]` section. The text under each field is its help."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(kw_only=True, slots=True)
class ExportSection:
    final: bool = True
    """Write the final model to RUN/export, in Hugging Face format."""

    best: bool = False
    """Keep the model with the highest evaluation reward in RUN/export_best."""
