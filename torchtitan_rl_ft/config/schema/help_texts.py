"""The help of each key: the string below its field, parsed from the source of its class.

Parsing instead of importing lets `torchtitan help` show the installed TorchTitan's own texts
without importing torch.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib.util
import inspect
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from torchtitan_rl_ft.config.markers import Marker, NoEffect
from torchtitan_rl_ft.config.schema.keys import Key, Section

# Keys in TorchTitan's sections that have no field in TorchTitan 0.3.
_TEXTS = {
    "optimizer.name": "Optimizer: AdamW, Adam, DistMuon or SGD.",
    "optimizer.lr": "Learning rate.",
    "optimizer.beta1": "First momentum coefficient of Adam and AdamW.",
    "optimizer.beta2": "Second momentum coefficient of Adam and AdamW.",
    "optimizer.eps": "Term added to the denominator of Adam and AdamW.",
    "optimizer.weight_decay": "Weight decay.",
    "checkpoint.mirror": (
        "An fsspec URL, such as s3://bucket/run, or a path. The run is uploaded there after each "
        "checkpoint, and a job with an empty run folder continues from it "
        "(docs/reference/mirror.md)."
    ),
    "activation_checkpoint.mode": "Which activations are recomputed in the backward pass.",
}


def help_texts(section: Section) -> dict[str, str]:
    """Each key's help, on one line. Keys without help are left out."""
    docs: dict[str, str] = {}
    for path, name in _sources(section):
        docs |= _field_docs(path, name)
    for key in section.keys.values():
        no_effect = (marker.note for marker in key.markers if isinstance(marker, NoEffect))
        if text := next(no_effect, _TEXTS.get(key.path)):
            docs[key.name] = text
    return {key: docs[key] for key in section.keys if docs.get(key)}


def own_markers(section: Section, key: Key) -> list[Marker]:
    """The key's markers that neither its help nor its section's markers cover."""
    return [m for m in key.markers if m not in section.markers and not isinstance(m, NoEffect)]


def _sources(section: Section) -> Iterator[tuple[Path, str]]:
    """(file, qualified class name) of the section's classes, bases first."""
    if section.dataclass is not None:
        for base in reversed(section.dataclass.__mro__):
            if dataclasses.is_dataclass(base) and (file := inspect.getsourcefile(base)):
                yield Path(file), base.__qualname__
    for module, name in section.sources:
        package, _, rest = module.partition(".")
        spec = importlib.util.find_spec(package)  # imports nothing for a top-level package
        if spec is None or not spec.submodule_search_locations:
            return
        for folder in spec.submodule_search_locations:
            file = Path(folder, *rest.split(".")).with_suffix(".py")
            if file.is_file():
                yield file, name


@cache
def _field_docs(path: Path, qualified_name: str) -> dict[str, str]:
    """The string under each field of one class."""
    body = ast.parse(path.read_text(encoding="utf-8")).body
    for part in qualified_name.split("."):
        body = next(n for n in body if isinstance(n, ast.ClassDef) and n.name == part).body
    docs: dict[str, str] = {}
    for field, text in zip(body, body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(text, ast.Expr)
            and isinstance(text.value, ast.Constant)
        ):
            docs[field.target.id] = " ".join(str(text.value.value).split())
    return docs
