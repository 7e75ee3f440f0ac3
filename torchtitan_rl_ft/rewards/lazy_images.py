"""The PIL images that rewards get, which cost nothing until their pixels are used."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from PIL import Image
from typing_extensions import override


class Pixels(NamedTuple):
    mode: str
    size: tuple[int, int]
    read: Callable[[], Image.Image]


class LazyImage(Image.Image):
    """PIL calls `load` before it uses pixels, as it does for the result of `Image.open`."""

    def __init__(self, pixels: Pixels, *details: Any) -> None:
        """`details` are the other arguments of a subclass."""
        Image.Image.__init__(self)
        self._mode, self._size, self._details = pixels.mode, pixels.size, details
        self._unread: Pixels | None = pixels

    @override
    def load(self) -> Any:
        if unread := self._unread:
            image = unread.read().copy()  # other responses get the same one
            self.im, self.palette, self.info = image.im, image.palette, image.info
            self._unread = None
        return super().load()

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, Image.Image) and self.copy() == other.copy()

    def __deepcopy__(self, memo: object) -> Image.Image:
        return type(self)(self._unread or self._pixels(), *self._details)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._pixels(), *self._details)

    def _pixels(self) -> Pixels:
        return Pixels(self.mode, self.size, self.copy().copy)


class ImageWithFields(LazyImage, dict[str, Any]):
    """An image that is also the dict in which `datasets` stores it, as release 0.4.0 passed it."""

    def __init__(self, pixels: Pixels, fields: dict[str, Any]) -> None:
        super().__init__(pixels, fields)
        self.update(fields)


def _on_text(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, *arguments: function(str(self), *arguments)


class ImageWithPath(LazyImage):
    """An image that also serves as its path. It is no `str`, which NumPy would take for text."""

    def __init__(self, pixels: Pixels, stored: str, file: str) -> None:
        """`stored` is the data's text, and `file` a path that opens."""
        super().__init__(pixels, stored, file)
        self._stored, self._file = stored, file

    def __fspath__(self) -> str:
        return self._stored if os.path.abspath(self._stored) == self._file else self._file

    @override
    def __str__(self) -> str:
        return self._stored

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(str, name):
            raise AttributeError(f"an image or its path has no attribute {name!r}")
        return getattr(self._stored, name)

    @override
    def split(self, *arguments: Any, **keywords: Any) -> Any:
        """The path's parts, or without a separator the image's bands."""
        if arguments or keywords:
            return self._stored.split(*arguments, **keywords)
        return super().split()

    @override
    def __eq__(self, other: object) -> bool:
        return self._stored == other if isinstance(other, str) else super().__eq__(other)

    __hash__, __len__, __format__ = _on_text(hash), _on_text(len), _on_text(format)
    __getitem__, __contains__ = _on_text(operator.getitem), _on_text(operator.contains)
    __add__, __radd__ = _on_text(operator.add), _on_text(lambda text, start: start + text)
