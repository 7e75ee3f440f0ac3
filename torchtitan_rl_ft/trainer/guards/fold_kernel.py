"""Folds any number of a GPU's tensors in one launch, for state_hashes.py, which defines the fold.

A training state has thousands of tensors, and is hashed several times in a step. With torch's
operators, the launches would take many times as long as reading the memory.

Dimension key: T tensors, P programs, R rows of a tile, W words of a row, B bytes of a row.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import triton
import triton.language as tl

from torchtitan_rl_ft.models.platform.copies import to_device

PROGRAM_ROWS, TILE_ROWS = 128, 8


def fold_all(
    tensors: Sequence[torch.Tensor], row_words: int
) -> tuple[torch.Tensor, list[tuple[int, int]]]:
    """Return bytes on the tensors' device, and the range of each tensor's fold in them.

    The tensors must be contiguous, and begin at multiples of 4 bytes.
    """
    addresses_T = np.array([t.data_ptr() for t in tensors], np.int64)
    rows_T, rest_T = np.divmod(np.array([t.nbytes for t in tensors], np.int64), 4 * row_words)
    sizes_T = 4 * (row_words * (rows_T > 0) + rows_T) + rest_T
    words_T = -(-sizes_T // 4)
    starts_T = words_T.cumsum() - words_T
    programs_T = np.maximum(1, -(-rows_T // PROGRAM_ROWS))
    first_programs_T = programs_T.cumsum() - programs_T
    table = np.stack([addresses_T, rows_T, rest_T, starts_T, first_programs_T], axis=1)

    device = tensors[0].device
    tasks = to_device(torch.from_numpy(table.repeat(programs_T, axis=0)), device)
    folds = torch.zeros(int(words_T.sum()), dtype=torch.int32, device=device)
    launch: Any = _fold[(len(tasks),)]  # it converts the arguments to Triton's types
    with torch.cuda.device_of(folds):  # Triton launches on the thread's device
        launch(tasks, folds, row_words, PROGRAM_ROWS, TILE_ROWS, num_warps=8)
    ranges = zip((4 * starts_T).tolist(), (4 * starts_T + sizes_T).tolist(), strict=True)
    return folds.view(torch.uint8), list(ranges)


@triton.jit
def _fold(
    tasks: tl.tensor,
    folds: tl.tensor,
    ROW_WORDS: tl.constexpr,
    PROGRAM_ROWS: tl.constexpr,
    TILE_ROWS: tl.constexpr,
) -> None:
    """Each program sums some rows of one tensor. The sums wrap around, so their order is free."""
    program = tl.program_id(0).to(tl.int64)
    task = tasks + 5 * program
    words = tl.load(task).to(tl.pointer_type(tl.int32))
    rows = tl.load(task + 1)
    rest = tl.load(task + 2)
    column_sums = folds + tl.load(task + 3)
    row_sums = column_sums + tl.where(rows > 0, ROW_WORDS, 0)
    first_row = (program - tl.load(task + 4)) * PROGRAM_ROWS

    columns_W = tl.arange(0, ROW_WORDS)
    total_RW = tl.zeros((TILE_ROWS, ROW_WORDS), tl.int32)
    for done in range(0, PROGRAM_ROWS, TILE_ROWS):
        rows_R = first_row + done + tl.arange(0, TILE_ROWS)
        exists_R = rows_R < rows
        tile = words + rows_R[:, None] * ROW_WORDS + columns_W[None, :]
        tile_RW = tl.load(tile, exists_R[:, None], other=0)
        tl.store(row_sums + rows_R, tl.sum(tile_RW, axis=1), exists_R)
        total_RW += tile_RW
    if rows > 0:
        tl.atomic_add(column_sums + columns_W, tl.sum(total_RW, axis=0), sem="relaxed")

    if first_row == 0:
        bytes_B = tl.arange(0, 4 * ROW_WORDS)
        source = (words + rows * ROW_WORDS).to(tl.pointer_type(tl.uint8))
        target = (row_sums + rows).to(tl.pointer_type(tl.uint8))
        tl.store(target + bytes_B, tl.load(source + bytes_B, bytes_B < rest), bytes_B < rest)
