"""The base class of a kind of record."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import msgspec
import numpy as np

from torchtitan_rl_ft.models.token_records.rows import Records


class RecordKind(msgspec.Struct, frozen=True):
    """Asks SGLang for one kind of record, and reads it from SGLang's messages.

    The fields of a subclass are its parameters, such as a width. They travel to serving with each
    request. Samples whose records have other parameters are generated again, unless they are in a
    sealed batch.
    """

    name: ClassVar[str]

    covers_input: ClassVar[bool] = False
    """Whether the tokens of prompts and observations have records too. The first token of a
    sequence never has one, because nothing predicts it."""

    @property
    def key(self) -> str:
        """The name with the parameters, under which records are stored."""
        return ":".join(map(str, [self.name, *msgspec.structs.astuple(self)]))

    @property
    def dtype(self) -> np.dtype:
        """The type of `Records.values`."""
        raise NotImplementedError

    @property
    def bytes_per_token(self) -> int:
        """The size of a record's values, for estimates of memory and disk."""
        raise NotImplementedError

    def request_fields(self, first_input: int | None) -> dict[str, Any]:
        """Return the fields to add to SGLang's /generate, which is always streamed.

        Args:
            first_input: The index of the first input token whose record is wanted, at least 1. It
                is the same for all sequences of the request, and None if no input needs records.
        """
        raise NotImplementedError

    def parse(self, meta: Mapping[str, Any], ids: Sequence[int]) -> Records:
        """Return one row for each of the new tokens `ids`, given their message's `meta_info`.

        If `first_input` was given, the rows of the input tokens from there on precede those of the
        sequence's first new tokens. Serving checks the number of rows. It calls this on its event
        loop, and only for messages with new tokens.

        Raises:
            ValueError, LookupError, TypeError: The message is invalid. Its engine becomes suspect,
                and the tokens are generated again.
        """
        raise NotImplementedError


def name_of(key: str) -> str:
    return key.partition(":")[0]
