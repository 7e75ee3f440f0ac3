"""A machine with GPUs, as far as `nvidia-smi` shows."""

import os
from pathlib import Path


def with_gpus(folder: Path, count: int, mib: int = 81559) -> dict[str, str]:
    """The environment variables under which a new process finds `count` GPUs."""
    rows = "".join(f"GPU-{i}abc-0000, {mib}, NVIDIA H100\n" for i in range(count))
    program = folder / "bin" / "nvidia-smi"
    program.parent.mkdir(exist_ok=True)
    program.write_text(f"#!/bin/sh\nprintf '{rows}'\n")
    program.chmod(0o755)
    return {"PATH": f"{program.parent}:{os.environ['PATH']}"}
