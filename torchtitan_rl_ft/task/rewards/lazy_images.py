"""The PIL images that rewards get, which cost nothing until their pixels are used."""

from __future__ import annotations

import io
import operator
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, override

from PIL import Image

_TEXT_FUNCTIONS = ("join", "split", "splitext", "dirname", "basename", "normpath")  # of os.path

misleading_paths: set[str] = set()
"""The first path whose text a reward has used although it does not open from the working folder."""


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
        unread = self._unread
        if unread:
            image = unread.read().copy()  # other responses get the same one
            self.im, self.palette, self.info = image.im, image.palette, image.info
            self._unread = None
        return super().load()

    @override
    def __eq__(self, other: object) -> bool:
        if isinstance(other, LazyImage) and self._unread and self._unread is other._unread:
            return True
        return isinstance(other, Image.Image) and self.copy() == other.copy()

    def __deepcopy__(self, memo: object) -> Image.Image:
        return type(self)(self._unread or self._pixels(), *self._details)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._pixels(), *self._details)

    def _pixels(self) -> Pixels:
        return Pixels(self.mode, self.size, self.copy().copy)

    def _with_fields(self, fields: dict[str, Any]) -> ImageWithFields:
        return ImageWithFields(self._unread or self._pixels(), fields)


class ImageWithFields(LazyImage, dict[str, Any]):
    """An image that is also the dict in which `datasets` stores it, as ms-swift passes them."""

    def __init__(self, pixels: Pixels, fields: dict[str, Any]) -> None:
        super().__init__(pixels, fields)
        self.update(fields)

    @override
    def __getitem__(self, key: str) -> Any:
        value = super().__getitem__(key)
        return _noted(value) if key == "path" and not super().get("bytes") else value

    @override
    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default  # noqa: SIM401


class ImageFromDict(LazyImage):
    """An image with `bytes` and the fields of the dict that stored it, if any. It is no `dict`,
    because `datasets` decodes such dicts, and a reward may test which of the two it has."""

    def __init__(self, pixels: Pixels, fields: dict[str, Any], file: Callable[[], bytes]) -> None:
        """`fields` lacks the image's content, which `file` reads."""
        super().__init__(pixels, fields, file)
        self._fields, self._file = fields, file

    def __getitem__(self, key: str) -> Any:
        if key == "bytes" and key not in self._fields:
            return self._file()
        is_needed = key == "path" and "bytes" in self._fields
        return _noted(self._fields[key]) if is_needed else self._fields[key]

    def __contains__(self, key: object) -> bool:
        return key in self.keys()

    __iter__ = None  # or Python would try the keys 0, 1, 2

    def keys(self) -> list[str]:
        return list({"bytes": None} | self._fields)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default  # noqa: SIM401

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._pixels(), self._fields, io.BytesIO(self._file()).getvalue)

    def as_dict(self) -> ImageWithFields:
        content = {} if "bytes" in self._fields else {"bytes": self._file()}
        return self._with_fields({"path": None} | content | self._fields)


def _on_text(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, *arguments: function(str(self), *arguments)


class ImageWithPath(LazyImage):
    """An image that also serves as its path. It is no `str`, which NumPy would take for text.

    Its text is the stored one, as in the user's own script. Only code that opens it gets the file,
    which may start at another folder.
    """

    def __init__(self, pixels: Pixels, stored: str, file: str) -> None:
        """`stored` is the data's text, and `file` a path that opens."""
        super().__init__(pixels, stored, file)
        self._stored, self._file = stored, file

    def __fspath__(self) -> str:
        """Code that builds another path needs the text: `os.path.join(MASKS, absolute)` would
        drop MASKS, and name this image."""
        if os.path.abspath(self._stored) == self._file:
            return self._stored
        caller = sys._getframe(1)
        module, function = caller.f_globals.get("__name__", ""), caller.f_code.co_name
        builds_a_path = module.partition(".")[0] == "pathlib" or (
            module == os.path.__name__ and function in _TEXT_FUNCTIONS
        )
        return str(self) if builds_a_path and not os.path.isabs(self._stored) else self._file

    @override
    def __str__(self) -> str:
        return _noted(self._stored)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(str, name):
            raise AttributeError(f"an image or its path has no attribute {name!r}")
        return getattr(str(self), name)

    @override
    def split(self, *arguments: Any, **keywords: Any) -> Any:
        """The path's parts, or without a separator the image's bands."""
        if arguments or keywords:
            return str(self).split(*arguments, **keywords)
        return super().split()

    def as_dict(self) -> ImageWithFields:
        return self._with_fields({"bytes": None, "path": self._stored})

    @override
    def __eq__(self, other: object) -> bool:
        return self._stored == other if isinstance(other, str) else super().__eq__(other)

    def __hash__(self) -> int:
        return hash(self._stored)

    def __len__(self) -> int:
        return len(self._stored)

    __getitem__, __contains__ = _on_text(operator.getitem), _on_text(operator.contains)
    __add__, __radd__ = _on_text(operator.add), _on_text(lambda text, start: start + text)
    __format__ = _on_text(format)


def _noted(path: Any) -> Any:
    """`path`, whose text a reward is about to use."""
    is_relative = isinstance(path, str) and not (os.path.isabs(path) or "://" in path)
    if is_relative and not misleading_paths and not os.path.exists(path):
        misleading_paths.add(path)
    return path
