"""Gives a fine-tune a layout that SGLang loads, with the tensor names of a released model.

transformers loads several layouts, and `save_pretrained` may write any of them. An adapter may also
bring its own tokenizer. Every function raises ModelConfigError or OSError.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from xxhash import xxh3_128

from torchtitan_rl_ft.base.files import atomic_folder, if_offered, link_or_copy, read_if_exists
from torchtitan_rl_ft.models import files
from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.headers import INDEX_FILE, raw_header
from torchtitan_rl_ft.models.hf_config import optional_json

_SETTINGS = "tokenizer_config.json"
_SOURCE_FILE = "source.xxh3"


@dataclass(frozen=True)
class Conversion:
    """The model in `source`, as a job uses it."""

    source: Path
    metadata: dict[str, bytes]
    """The files of `METADATA_PATTERNS`, by name."""

    renamed: files.Renamed
    needed: bool
    """False if the job can read `source` itself."""

    @classmethod
    def of(cls, source: Path, adapter: Path | None = None) -> Conversion:
        """The tokenizer files of `adapter` replace those of `source`."""
        stored = files.read_metadata(source)
        metadata = _with_tokenizer(stored, source, adapter) if adapter else dict(stored)
        hf = optional_json(source / "config.json")
        family = WRAPPED.get(str(hf.get("model_type")))
        if family and (kind := family.served_as):
            served = {"model_type": kind, "architectures": [WRAPPED[kind].model_class]}
            metadata["config.json"] = _json(hf | served)
        renamed = files.renamed_tensors(source)
        return cls(source, metadata, renamed, bool(renamed) or metadata != stored)

    def preview(self, scratch: Path) -> Path:
        """A folder with the config and tokenizer. It is made in `scratch`, if need be."""
        if not self.needed:
            return self.source
        files.write_metadata(self.metadata, scratch / "converted")
        return scratch / "converted"

    def is_in(self, target: Path) -> bool:
        """Whether `write` has nothing to change."""
        if not self.needed:
            return not target.exists()
        return read_if_exists(target / _SOURCE_FILE) == self._digest() and files.has_weights(target)

    def write(self, target: Path) -> None:
        """Make `target` the converted model, or remove it if none is needed. Only weight files with
        renamed tensors are copied; the others are links, if the volume has any."""
        if not self.needed:
            return shutil.rmtree(target)
        with atomic_folder(target) as folder:
            files.write_metadata(self.metadata, folder)
            for name in files.weight_files(self.source):
                _rename_tensors(self.source / name, folder / name, self.renamed)
            index = optional_json(self.source / INDEX_FILE)
            if index:
                stored = index["weight_map"].items()
                places = {part: file for n, file in stored for part in self.renamed.get(n, [n])}
                (folder / INDEX_FILE).write_bytes(_json(index | {"weight_map": places}))
            (folder / _SOURCE_FILE).write_bytes(self._digest())

    def _digest(self) -> bytes:
        digest = xxh3_128()
        for name, data in sorted(self.metadata.items()):
            digest.update(name.encode() + data)
        for path in (self.source / name for name in files.weight_files(self.source)):
            stat = path.stat()
            digest.update(ascii((path.resolve(), stat.st_size, stat.st_mtime_ns)).encode())
        return digest.hexdigest().encode()


def _with_tokenizer(stored: Mapping[str, bytes], base: Path, adapter: Path) -> dict[str, bytes]:
    """The base supplies what the adapter lacks, but no file that would override the adapter's."""
    own = files.read_metadata(adapter, files.TOKENIZER_PATTERNS)
    if own.items() <= stored.items():
        return dict(stored)
    settings = optional_json(adapter / _SETTINGS)
    dropped = ("special_tokens_map.json", "added_tokens.json") if settings else ()
    if settings.get("chat_template") or "chat_template.jinja" in own:
        dropped += ("chat_template.", "additional_chat_templates/")
    elif settings and (template := optional_json(base / _SETTINGS).get("chat_template")):
        own[_SETTINGS] = _json(settings | {"chat_template": template})
    return {name: data for name, data in stored.items() if not name.startswith(dropped)} | own


def _rename_tensors(source: Path, target: Path, renamed: files.Renamed) -> None:
    with open(source, "rb") as old:
        header = raw_header(old)
        if header.keys().isdisjoint(renamed):
            # A model in the run folder moves with it.
            beside = Path("..", source.parent.name, source.name)
            moves = (target.parent / beside).resolve() == source.resolve()
            with if_offered():
                return target.symlink_to(beside if moves else source.absolute())
            return link_or_copy(source, target)
        text = json.dumps(dict(_renamed_entries(header, renamed))).encode()
        text += b" " * (-len(text) % 8)
        with open(target, "wb") as new:
            new.write(len(text).to_bytes(8, "little") + text)
            shutil.copyfileobj(old, new, 1 << 24)


def _renamed_entries(
    header: Mapping[str, Any], renamed: files.Renamed
) -> Iterator[tuple[str, Any]]:
    for name, entry in header.items():
        if name not in renamed:
            yield name, entry
            continue
        first, last = entry["data_offsets"]
        for part, (start, end) in files.part_ranges(name, last - first, renamed).items():
            offsets = [first + start, first + end]
            yield part, entry | {"shape": renamed[name][part], "data_offsets": offsets}


def _json(data: object) -> bytes:
    return json.dumps(data, indent=2).encode() + b"\n"
