"""Which hosts of a cluster move the bytes of an export, and whether it is right after a kill.

    python -m benchmarks.large_job --part export [--quick] [--out FILE] [--verify]

Needs root, and downloads SmolLM2-135M-Instruct. The hosts are namespaces of this machine with real
Ray: a head, one for the engine, and two for a replica group. tests/support/export_traffic.py has
the job, and says what is counted. All figures are measured.

    calm    one model.safetensors
    kill    files of 0.2 GB; the replica group is killed while it writes them, and restarts

Aims: while an export is written, the head and the engine's host each move under 1 % of its bytes.
It equals `torchtitan export` of the last checkpoint bitwise, loads in transformers, and leaves
nothing behind.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from benchmarks.report import Aim, finish, options

from namespace_host import why_impossible

CASES = {"calm": {}, "kill": {"kill": True, "max_shard_size_gb": 0.2}}


def main() -> int:
    parser = options(__doc__, quick="only the calm job")
    args = parser.parse_args()
    if reason := why_impossible():
        parser.error(reason)
    from export_traffic import measure  # imports torch

    figures, aims = {}, {}
    for name in ["calm"] if args.quick else CASES:
        with tempfile.TemporaryDirectory(prefix="export-") as folder:
            found = measure(Path(folder), **CASES[name])
        print(f"{name}: {found.export_bytes / 1e6:.0f} MB in {found.window_s:.1f} s")
        for host, moved in found.moved.items():
            print(f"    {host}: " + ", ".join(f"{n / 1e6:.2f} MB {k}" for k, n in moved.items()))
        figures[name] = vars(found)
        aims[f"{name}: share that the head moves"] = Aim(found.head_share, 0.01)
        aims[f"{name}: share that the engine's host moves"] = Aim(found.engine_share, 0.01)
        aims[f"{name}: files and tensors that differ"] = Aim(len(found.differences), 0)
        aims[f"{name}: leftovers"] = Aim(len(found.leftovers), 0)
    return finish("large_job.export", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
