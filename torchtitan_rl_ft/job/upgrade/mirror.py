"""Converts a mirror's manifests and claims of format 1, which 0.3.0 to 0.6.0 wrote.

They hold a "recipe" instead of an experiment. Its hashes cannot be turned into today's digests, so
the experiment keeps them, and a job that is compared with it gets hashes of the same kind.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import msgspec
from xxhash import xxh32_hexdigest

from torchtitan_rl_ft.config.derived import decay
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.job.experiment import GROUPS, Experiment
from torchtitan_rl_ft.task.plugins.loading import code_of, lasting
from torchtitan_rl_ft.task.plugins.sources import Sources

_FOLDER = re.compile(r'/[^":,]*/(?!")')


class _Recipe(msgspec.Struct):
    """What format 1 stored about a job: hashes by key, and the keys that the user had set."""

    hashes: dict[str, str] = {}
    chosen: list[str] = []
    code: dict[str, str] = {}
    imported: dict[str, str] = {}
    """By key, a hash of its plug-ins' sources, and of the user's other files that they import."""

    def as_experiment(self) -> Experiment:
        values = {key: [each] for key, each in self.hashes.items()}
        values |= {f"{key}.its code": [each] for key, each in self.code.items()}
        values |= {f"{key}.what it imports": [each] for key, each in self.imported.items()}
        return Experiment(0, "", "", "", values=values, chosen=self.chosen, digests=1)


def converted(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a manifest or a claim with an experiment in place of its recipe. Raises
    msgspec.ValidationError."""
    recipe = msgspec.convert(stored.get("recipe"), _Recipe)
    kept = {name: value for name, value in stored.items() if name not in ("format", "recipe")}
    return kept | {"experiment": msgspec.to_builtins(recipe.as_experiment())}


def experiment_of(job: Resolved, sources: Sources) -> Experiment:
    """Hash a job as format 1 did, so that it can be compared with a converted recipe.

    The result has no hash of a script's objects and settings, because those were of bytecode.
    """
    recipe = _Recipe()
    for key in (key for key in load_schema().all_keys() if key.shapes_learning):
        origin = job.origins[key.path]
        value = origin.lowered_from or job.get(key.path)
        if key.path == decay.RATIO and origin.source is Source.CHOSEN:
            value = 0.0
        recipe.hashes[key.path] = _hash(lasting(_FOLDER.sub("", json.dumps(value, sort_keys=True))))
        if origin.is_users:
            recipe.chosen.append(key.path)
    groups = job.sections.rollout.groups
    frozen = sorted((g.name, Path(g.model).name) for g in groups if not takes_versions(g))
    recipe.hashes[GROUPS] = _hash(repr(frozen))
    recipe.chosen.append(GROUPS)
    for path, specs in user_code.plugins(job).items():
        code = [code_of(spec, sources, settings=False) for spec in specs]
        if all(own for own, *_ in code):  # another check reports a missing file
            if not any(spec.is_object or spec.key in sources.settings for spec in specs):
                recipe.code[path] = _hash(repr(code))
            rest = sources.digest_of_rest(specs)
            if rest:
                recipe.imported[path] = rest[:8]
    return recipe.as_experiment()


def _hash(text: str) -> str:
    return xxh32_hexdigest(text.encode())
