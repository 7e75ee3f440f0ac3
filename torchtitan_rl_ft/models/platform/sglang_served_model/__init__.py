"""Lets an engine import only the model that it serves, instead of all that SGLang knows.

SGLang defers the import of its own models if `SGLANG_EXTERNAL_MODEL_PACKAGE` names a package of
models. This is such a package: its module `entry` offers SGLang's own classes for the served model.
If the engine needs another class after all, such as a draft model, SGLang imports the others then.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

MODELS_PACKAGE = "sglang.srt.models"
PACKAGE_ENV = "SGLANG_EXTERNAL_MODEL_PACKAGE"
MODULES_ENV = "TORCHTITAN_RL_FT_ENGINE_MODEL_MODULES"
"""Names the modules that `entry` imports, so that the schedulers which SGLang spawns know them."""


def import_only_served_model(argv: Sequence[str]) -> None:
    """Select the model that `argv` names. Call this before SGLang's model registry is imported.

    Nothing changes if the user's environment already tells SGLang which models to import.
    """
    if os.environ.get(PACKAGE_ENV) or "SGLANG_DISABLED_MODEL_ARCHS" in os.environ:
        return
    modules = _defining_modules(architectures(argv))
    if modules:
        os.environ[MODULES_ENV] = ",".join(modules)
        os.environ[PACKAGE_ENV] = __name__


def architectures(argv: Sequence[str]) -> list[str]:
    """Return `architectures` of the model that `argv` names, or [] if its config is unreadable."""
    words = [word for argument in argv for word in argument.split("=", 1)]
    for option in ("--model-path", "--model"):
        if option in words[:-1]:
            config = Path(words[words.index(option) + 1]) / "config.json"
            try:
                return list(json.loads(config.read_bytes()).get("architectures") or [])
            except (OSError, ValueError):
                return []
    return []


def _defining_modules(classes: Sequence[str]) -> list[str]:
    """Find SGLang's model modules that define one of `classes`, without importing any."""
    folders = (Path(entry, *MODELS_PACKAGE.split(".")) for entry in sys.path)
    folder = next(filter(Path.is_dir, folders), None)
    if folder is None:
        return []
    found = []
    for file in sorted(folder.glob("*.py")):
        source = file.read_text(errors="replace")
        if any(f"class {name}(" in source for name in classes):
            found.append(f"{MODELS_PACKAGE}.{file.stem}")
    return found
