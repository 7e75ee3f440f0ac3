"""A machine with GPUs, as far as `nvidia-smi` shows."""

import os
from pathlib import Path


def with_gpus(folder: Path, count: int, mib: int = 81559, used=(), processes=()) -> dict[str, str]:
    """The environment variables under which a new process finds `count` GPUs. `used` has the MiB
    in use on each, and `processes` has tuples of a GPU's index, a pid, MiB and a name."""
    uses = "".join(f"GPU-{i}abc-0000, {each}\n" for i, each in enumerate(used))
    apps = "".join("GPU-{}abc-0000, {}, {}, {}\n".format(*each) for each in processes)
    rows = "".join(f"GPU-{i}abc-0000, {mib}, NVIDIA H100\n" for i in range(count))
    program = folder / "bin" / "nvidia-smi"
    program.parent.mkdir(exist_ok=True)
    cases = f"*memory.used) printf '{uses}';; *compute-apps*) printf '{apps}';; *) printf '{rows}'"
    program.write_text(f'#!/bin/sh\ncase "$1" in {cases};; esac\n')
    program.chmod(0o755)
    return {"PATH": f"{program.parent}:{os.environ['PATH']}"}
