"""Each part of a weight update of Qwen3-235B on 256 GPUs, before and after.

    python -m benchmarks.large_job [--quick] [--out FILE] [--verify]

The layout is that of the recipe: 64 ranks on 8 nodes publish to 4 engines on 16 other nodes.

Control work is measured, as CPU time. A trainer's first rank, serving and 24 weight servers run
their real code on the real manifest, but no weights move (real_size/large/sparse_server.py). The
parts are added up, although some would overlap on a cluster. The time to move the weights is
calculated from real_size/large/rates.py. "Before" needs a clone with the history.

`--part export` measures instead which hosts of a real job move the bytes of its export.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import ROOT
from benchmarks.real_size.large import model, rates
from benchmarks.report import Aim, finish, options, run_part

from torchtitan_rl_ft.planning.shared_memory import VERSIONS_HELD
from torchtitan_rl_ft.weights.manifest import HASH_THREADS

BEFORE = "13098dc6"
"""Each message carried the manifest, and nodes committed in turn."""

PORTS_BEFORE = 2
"""NIXL's own limit, for a user who listed all devices. The default is TCP, before and after."""


def control_work(package: Path | str, warm_up: int, trials: int) -> dict[str, Any]:
    command = [sys.executable, "-m", f"{__package__}.control", str(warm_up), str(trials)]
    env = os.environ | {"PYTHONPATH": f"{package}:{ROOT}"}
    return json.loads(subprocess.check_output(command, cwd=package, env=env).splitlines()[-1])


def control_work_before() -> dict[str, Any]:
    """One update takes minutes. That code kept nothing between them, so it needs no warm-up."""
    archive = subprocess.check_output(["git", "archive", BEFORE, "torchtitan_rl_ft"], cwd=ROOT)
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-xC", folder], input=archive, check=True)
        return control_work(folder, 0, 1)


def parts_of(found: dict[str, Any], ports: int) -> dict[str, dict[str, float]]:
    """Seconds by part. A node hashes what it receives, so that limits a transfer too."""
    trials, nbytes, hashing = found["trials"], model.image().nbytes, HASH_THREADS * rates.HASH
    again = round(fmean(trial["hashed"] for trial in trials)) - 1
    receiving_s = nbytes / min(ports * rates.PORT, hashing)
    return {
        "measured": {
            part: fmean(trial["control_s"][part] for trial in trials)
            for part in trials[0]["control_s"]
        },
        "calculated": {
            "ranks write their shards": nbytes / model.GROUP_RANKS / rates.RANK_COPY,
            "all engine nodes receive and hash": found["spread_factor"] * receiving_s,
            "the first of them hashes again": again * nbytes / hashing,
            "an engine's ranks load": model.engine_rank_bytes() / rates.RANK_COPY,
            "they report their checksums twice": 2 * rates.CHECKSUMS_S,
        },
    }


def main() -> int:
    parser = options(__doc__, quick="fewer updates")
    run_part(parser, {"export": "large_job.export"})
    args = parser.parse_args()
    found = {
        "before": control_work_before(),
        "after": control_work(ROOT, 2, 2 if args.quick else 4),
    }
    before, after = parts_of(found["before"], PORTS_BEFORE), parts_of(found["after"], rates.PORTS)
    print(f"{'seconds':58}{'before':>8}{'after':>8}")
    for how in after:
        for part, seconds in after[how].items():
            print(f"{part:47}{how:11}{before[how][part]:8.1f}{seconds:8.1f}")
    control_s = [sum(trial["control_s"].values()) for trial in found["after"]["trials"]]
    moving_s = sum(after["calculated"].values())
    aims = {
        "control_s": Aim.mean(control_s, 5.0),
        "update_s": Aim.mean([moving_s + seconds for seconds in control_s], 30.0),
        "calculated_shared_memory_gb": Aim(VERSIONS_HELD * model.image().nbytes / 1e9, 1000),
    }
    assumed = {name: getattr(rates, name) for name in ("PORT", "PORTS", "HASH", "RANK_COPY")}
    figures = {"before": before, "after": after, "rates": assumed, "runs": found}
    return finish("large_job", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
