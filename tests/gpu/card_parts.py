"""Shows a job parts of one card as its GPUs, so that jobs can run side by side.

A wrapper of `nvidia-smi` lists the parts, all idle. site/sitecustomize.py keeps each process within
the size of a part, and on the card. Engines take the first part, which is the card for CUDA too.
"""

import os
import shlex
import shutil
from pathlib import Path

from torchtitan_rl_ft.base.host import gpus

GIB = 1 << 30
SMALL_PART = 12 * GIB
"""A limit for the tiny models, which use a fraction of it."""

TESTS = Path(__file__).parents[1]


def card():
    return gpus.visible_gpus()[0]


def environment(folder, part_bytes=SMALL_PART, parts=1, imports=()):
    """The variables to add for a job that has `parts` GPUs of `part_bytes` each. Its
    processes can import from the folders `imports` of tests/."""
    index = [gpu.uuid for gpu in gpus._installed()].index(card().uuid)
    uuids, mib = [f"GPU-part-{i}" for i in range(index + parts)], part_bytes >> 20
    answers = {
        "--query-gpu=uuid,memory.total,name": [f"{u}, {mib}, {card().name}" for u in uuids],
        "--query-gpu=uuid,memory.used": [f"{u}, 0" for u in uuids],
        "--query-gpu=memory.total": [str(mib)],
        "--query-compute-apps=*": [],
    }
    lines = ["#!/bin/sh", 'case "$1" in']
    for query, rows in answers.items():
        lines.append(
            f"{query}) printf %s {shlex.quote(''.join(row + os.linesep for row in rows))};;"
        )
    lines += [f'*) exec {shlex.quote(shutil.which("nvidia-smi"))} "$@";;', "esac", ""]
    (program := folder / "bin/nvidia-smi").parent.mkdir()
    program.write_text("\n".join(lines))
    program.chmod(0o755)
    folders = [TESTS / "gpu/site", TESTS.parent, *(TESTS / name for name in imports)]
    paths = [*map(str, folders), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {
        "PATH": f"{program.parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(paths),
        "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
        "CUDA_VISIBLE_DEVICES": ",".join(str(index + i) for i in range(parts)),
        "CARD_INDEX": str(index),
        "CARD_PART_BYTES": str(mib << 20),
        "CARD_ORDERS": str(folder),
        "NCCL_MULTI_RANK_GPU_ENABLE": "1",
        "NCCL_DEBUG": os.environ.get("NCCL_DEBUG", "WARN"),
        "TORCHINDUCTOR_COMPILE_THREADS": "4",  # by default each trainer starts one for each core
    }
