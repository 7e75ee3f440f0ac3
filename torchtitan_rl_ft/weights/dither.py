"""Rounds weights without bias, so that an update below their resolution is not lost.

Rounding to nearest returns a slightly changed weight to its old value. Here each element has its
own fixed threshold instead: an update of a tenth of the resolution moves a tenth of the elements.

Dimension key: O outputs, I inputs.

In the first steps of a LoRA job, a bfloat16 engine received 14 % of the update with rounding to
nearest, and all of it this way.
"""

from __future__ import annotations

import functools
import hashlib

import torch

from torchtitan_rl_ft.models.platform.copies import to_device


def thresholds(name: str, like_OI: torch.Tensor) -> torch.Tensor:
    """16 uniform bits for each element of a matrix. They depend only on its name and shape, so they
    are the same at every step and on every device, unlike those of a random generator."""
    words = to_device(_words(name, *like_OI.shape), like_OI.device)
    rows_O, columns_I = words.split(list(like_OI.shape))
    # Multiply-shift hashing. The products wrap around.
    return torch.outer(rows_O, columns_I).bitwise_right_shift_(16).bitwise_and_(0xFFFF)


@functools.lru_cache(maxsize=1024)
def _words(name: str, rows: int, columns: int) -> torch.Tensor:
    """A random word for each row, and then an odd one for each column. All steps share them."""
    digest = bytearray(hashlib.shake_128(name.encode()).digest(4 * (rows + columns)))
    words = torch.frombuffer(digest, dtype=torch.int32)
    words[rows:] |= 1
    return words


def round_in_place(values: torch.Tensor, thresholds: torch.Tensor, dtype: torch.dtype) -> None:
    """Move each float32 value to one of its two neighbors in `dtype`, bfloat16 or float16.
    Overwrites `thresholds`."""
    spacing = int(torch.finfo(dtype).eps / torch.finfo(torch.float32).eps)
    nan = values.isnan()  # a carry could turn it into a number
    values.view(torch.int32).add_(thresholds.bitwise_and_(spacing - 1)).bitwise_and_(-spacing)
    values.masked_fill_(nan, torch.nan)
