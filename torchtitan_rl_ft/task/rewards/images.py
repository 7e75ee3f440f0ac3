"""Puts a row's images, and the sizes that the model saw, into the prompt that a reward gets.

A job without images does not import Pillow here.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import os
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.models.images.marks import MARK, Mark, marks_in, split
from torchtitan_rl_ft.models.images.packs import ImageLost, read_image
from torchtitan_rl_ft.models.vision import vision_of
from torchtitan_rl_ft.task.plugins.protocols import Prompt

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.rewards.lazy_images import Pixels

_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".avif")


class RewardImages:
    def __init__(self, folder: Path | None, model: Path) -> None:
        """`folder` has the packs, if the data has images."""
        self._folder = folder
        self._vision = vision_of(model) if folder else None
        self._pixels = functools.lru_cache(4)(self._open)  # once for the responses of a group
        self.lost = ""
        """The message of an ImageLost, which the user's code may have caught."""

    def fill(self, prompt: Prompt, *, native: bool) -> Prompt:
        """With images in its columns, and with messages in parts, as in TRL. A `native` function
        keeps the marks of the images that the model sees. Raises ImageLost."""
        columns = {name: self._stored(value) for name, value in prompt.columns.items()}
        prompt = replace(prompt, columns=columns, answer=self._stored(prompt.answer))
        if self._folder is None:
            return prompt
        for name, value in columns.items():
            columns[name] = self._filled(value, prompt, native, prompt.image_paths.get(name))
        if native:
            return prompt
        raw = prompt.raw
        if isinstance(raw, list):
            raw = [m | {"content": list(map(self._part, split(m["content"])))} for m in raw]
        return replace(prompt, columns=self._sizes(prompt) | columns, raw=raw)

    @property
    def has_misleading_paths(self) -> bool:
        """Whether a reward has used the text of a path that starts at another folder."""
        if self._folder is None:
            return False
        from torchtitan_rl_ft.task.rewards.lazy_images import misleading_paths

        return bool(misleading_paths)

    def _sizes(self, prompt: Prompt) -> dict[str, Any]:
        """VLM-R1 passes the grid of patches of its one image."""
        found: dict[str, Any] = {"seen_sizes": prompt.seen_sizes}
        if self._vision and self._vision.mrope:
            import numpy as np

            patch = self._vision.patch
            grids = [(1, height // patch, width // patch) for width, height in prompt.seen_sizes]
            found["image_grid_thw"] = np.array(grids).squeeze() if grids else None
        return found

    def _part(self, part: str | Mark) -> dict[str, Any]:
        if isinstance(part, str):
            return {"type": "text", "text": part}
        return {"type": "image", "image": self._image(part, None, is_seen=True)}

    def _filled(self, value: Any, prompt: Prompt, native: bool, paths: list[Any] | None) -> Any:
        """`paths` has an entry for each item of `value`."""
        if type(value) in (list, tuple):
            each = [[path] for path in paths] if paths else [None] * len(value)
            pairs = zip(value, each, strict=True)
            return type(value)(self._filled(item, prompt, native, own) for item, own in pairs)
        if type(value) is dict:
            return {key: self._filled(item, prompt, native, None) for key, item in value.items()}
        if not (isinstance(value, str) and MARK.fullmatch(value)):
            return value
        is_seen = value in prompt.text
        if native and is_seen:
            return value
        return self._image(marks_in(value)[0], paths and paths[0], is_seen)

    def _image(self, mark: Mark, path: Any, is_seen: bool) -> Any:
        from torchtitan_rl_ft.task.rewards.lazy_images import ImageFromDict, ImageWithPath

        pixels = self._pixels(mark, is_seen)
        if not path or isinstance(path, dict):
            return ImageFromDict(pixels, path or {}, functools.partial(self._read, mark))
        stored, file = path
        return ImageWithPath(
            pixels, stored, file if os.path.exists(file) else self._copy(mark, file)
        )

    def _open(self, mark: Mark, is_seen: bool) -> Pixels:
        from torchtitan_rl_ft.models.images.decoding import decode
        from torchtitan_rl_ft.task.rewards.lazy_images import Pixels

        if not is_seen:
            return _as_stored(self._read(mark))
        read = functools.cache(lambda: decode(self._read(mark)))
        return Pixels("RGB", (mark.width, mark.height), read)

    def _stored(self, value: Any) -> Any:
        """The images of an ignored column or of the answer, which the scan has left as they are."""
        if type(value) is list and value and type(value[0]) is dict and "bytes" in value[0]:
            return list(map(self._stored, value))
        if type(value) is not dict or value.keys() - {"path"} != {"bytes"}:
            return value
        data, path = value["bytes"], str(value.get("path"))
        is_image_file = data is None and path.lower().endswith(_SUFFIXES)
        if not (is_image_file or isinstance(data, str | bytes)):
            return value
        from torchtitan_rl_ft.task.rewards.lazy_images import ImageWithFields

        with contextlib.suppress(OSError, ValueError):  # it is another kind of file
            data = Path(path).read_bytes() if data is None else data
            if isinstance(data, str):  # the readers take bytes for text if they are valid UTF-8
                data = data.encode() if "\0" in data else base64.b64decode(data)
            return ImageWithFields(_as_stored(data), value)
        return value

    def _copy(self, mark: Mark, file: str) -> str:
        """The job's own copy of a file that was deleted or moved, under the same name."""
        copy = Path(self._copies.name, mark.digest, os.path.basename(file))
        if not copy.exists():
            copy.parent.mkdir(exist_ok=True)
            copy.write_bytes(self._read(mark))
        return str(copy)

    @functools.cached_property
    def _copies(self) -> tempfile.TemporaryDirectory[str]:
        return tempfile.TemporaryDirectory(prefix="torchtitan-images-")

    def _read(self, mark: Mark) -> bytes:
        assert self._folder is not None
        try:
            return read_image(self._folder, mark.digest)
        except ImageLost as e:
            self.lost = str(e)
            raise


def _as_stored(data: bytes) -> Pixels:
    from torchtitan_rl_ft.models.images.decoding import decode_as_stored, stored_form
    from torchtitan_rl_ft.task.rewards.lazy_images import Pixels

    return Pixels(*stored_form(data), functools.cache(lambda: decode_as_stored(data)))
