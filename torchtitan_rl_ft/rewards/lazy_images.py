"""Gives reward functions PIL images, which cost nothing until their pixels are used."""

from __future__ import annotations

import functools
from dataclasses import replace
from pathlib import Path
from typing import Any

from PIL import Image
from typing_extensions import override

from torchtitan_rl_ft.images.decoding import decode
from torchtitan_rl_ft.images.marks import MARK, Mark, marks_in, split
from torchtitan_rl_ft.images.packs import ImageLost, read_image
from torchtitan_rl_ft.plugins.protocols import Prompt


class RewardImages:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.decoded = functools.lru_cache(4)(self._decode)  # once for the responses of a group
        self.lost = ""
        """The message of an ImageLost, which the user's code may have caught."""

    def fill(self, prompt: Prompt) -> Prompt:
        """With images for the marks in its columns, and with messages in parts, as in TRL."""
        if isinstance(raw := prompt.raw, list):
            raw = [m | {"content": list(map(self._part, split(m["content"])))} for m in raw]
        return replace(prompt, columns=self._filled(prompt.columns), raw=raw)

    def _part(self, part: str | Mark) -> dict[str, Any]:
        if isinstance(part, str):
            return {"type": "text", "text": part}
        return {"type": "image", "image": LazyImage(part, self)}

    def _filled(self, value: Any) -> Any:
        if type(value) in (list, tuple):
            return type(value)(map(self._filled, value))
        if type(value) is dict:
            return {key: self._filled(item) for key, item in value.items()}
        is_mark = isinstance(value, str) and MARK.fullmatch(value)
        return LazyImage(marks_in(value)[0], self) if is_mark else value

    def _decode(self, digest: str) -> Image.Image:
        try:
            return decode(read_image(self._folder, digest))
        except ImageLost as e:
            self.lost = str(e)
            raise


class LazyImage(Image.Image):
    """PIL calls `load` before it uses pixels, as it does for the result of `Image.open`."""

    _unread: tuple[Mark, RewardImages] | None = None

    def __init__(self, mark: Mark, images: RewardImages) -> None:
        super().__init__()
        self._mode, self._size, self._unread = "RGB", (mark.width, mark.height), (mark, images)

    @override
    def load(self) -> Any:
        if unread := self._unread:
            mark, images = unread
            self.im, self._unread = images.decoded(mark.digest).im.copy(), None
        return super().load()

    def __deepcopy__(self, memo: object) -> Image.Image:
        return LazyImage(*self._unread) if self._unread else self.copy()
