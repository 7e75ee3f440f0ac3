"""A request body for aiohttp's client that is freed once it is sent."""

from __future__ import annotations

from typing import override

from aiohttp import Payload
from aiohttp.abc import AbstractStreamWriter


class JsonBody(Payload):
    """aiohttp keeps a body until the response ends, which takes minutes for long samples."""

    _autoclose = True

    def __init__(self, data: bytes) -> None:
        super().__init__(data, content_type="application/json")
        self._size = len(data)

    @override
    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return self._value.decode(encoding, errors)

    @override
    async def write(self, writer: AbstractStreamWriter) -> None:
        await writer.write(self.take())

    def take(self) -> bytes:
        data, self._value, self._consumed = self._value, b"", True
        return data
