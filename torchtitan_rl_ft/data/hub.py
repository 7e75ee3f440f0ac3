"""Data sets on the Hugging Face Hub, fetched and cached by `datasets`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torchtitan_rl_ft.data.records import DataError, DataFile
from torchtitan_rl_ft.data.splits import SplitChoice

HUB_PREFIX = "hf://datasets/"


def hub_files(spec: str, split: SplitChoice, subset: str) -> list[DataFile]:
    """The Arrow files of one split of `owner/name[@revision]`. Raises DataError."""
    import datasets  # takes seconds, so local files do without it

    repo, _, revision = spec.removeprefix(HUB_PREFIX).partition("@")
    try:
        splits: Any = datasets.load_dataset(repo, subset or None, revision=revision or None)
    except Exception as e:  # the library raises many unrelated types
        reason = " ".join(str(e).partition("Example of usage")[0].split())
        if "Config" in reason:
            raise DataError(f"{spec}: set data.subset to one of its configs. {reason}") from e
        raise DataError(
            f"{spec}: no such file or folder, and loading it from the Hugging Face Hub failed: "
            f"{reason or type(e).__name__}"
        ) from e
    chosen = split.choose(spec, [str(name) for name in splits])
    paths = [Path(file["filename"]) for file in splits[chosen].cache_files]
    return [
        DataFile(path, f"{spec}[{chosen}]" + f" shard {i}" * (len(paths) > 1))
        for i, path in enumerate(paths, 1)
    ]
