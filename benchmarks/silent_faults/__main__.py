"""Which wrong or slow parts a job finds, its false alarms, and the cost.

    python -m benchmarks.silent_faults [--only PART...] [--quick] [--verify] [--out FILE]
                                       [--folder DIR]

Every job has two trainer groups and two engines, and the guards' default limits.

gross, slow: `torchtitan chaos` injects one gross fault after the other into a sync job, on either
    member of a pair, once and permanently. A permanent fault also meets the replacement, unless the
    part is parked. It is then lifted, and `torchtitan scale` retries a parked part. The export is
    compared with that of a twin without faults.
weak, less_slow: the same at falling strengths, until a case goes unnoticed. The guards remember
    earlier cases, so an unnoticed gradient can hide a later one.
sparse, moe, unequal, episodes, smollm2: healthy jobs. The last one times the checks' functions.

Aims: every gross case names the right part and leaves the export bitwise equal. No verdict in 2,000
healthy steps. The checks take under 1 % of a step of SmolLM2.

With --only, the other parts in --out are kept.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks import report
from benchmarks.common import provenance
from benchmarks.silent_faults import cases, faulty, figures, healthy

PARTS = {
    "gross": partial(faulty.gross, ladders=(*cases.WRONG, *cases.STORAGE)),
    "weak": partial(faulty.weak, ladders=(*cases.WRONG, *cases.STORAGE, cases.BATCH)),
    "slow": partial(faulty.gross, ladders=cases.SLOW),
    "less_slow": partial(faulty.weak, ladders=cases.SLOW),
    **{name: partial(healthy.run, name=name) for name in healthy.JOBS},
}
QUICK = "gross", "less_slow", "moe", "smollm2"


def main() -> int:
    parser = report.options(__doc__, f"one case of each fault and few steps: {', '.join(QUICK)}")
    parser.add_argument("--only", nargs="+", choices=PARTS, metavar="PART")
    parser.add_argument("--folder", type=Path, help="a new folder in which run folders are kept")
    args = parser.parse_args()
    if args.folder and args.folder.exists():
        parser.error(f"--folder {args.folder} exists: name a new folder")
    parts: figures.Parts = {}
    if args.only and args.out and args.out.exists():
        try:
            parts = json.loads(args.out.read_bytes())["figures"]["parts"]
        except (OSError, ValueError, KeyError, TypeError) as e:
            parser.error(f"--out {args.out} is no result of this benchmark ({e!r}): name another")

    def aims() -> dict[str, report.Aim]:
        complete = all(name in parts and not parts[name]["quick"] for name in PARTS)
        return figures.aims(parts, complete=complete)

    this_run = provenance.of_this_run()
    origin = {"commit": this_run["commit"], "quick": args.quick, "provenance": this_run}
    for name in dict.fromkeys(args.only or (QUICK if args.quick else PARTS)):
        began_s = time.monotonic()
        with tempfile.TemporaryDirectory() as temp:
            part = PARTS[name](Path(args.folder or temp).resolve() / name, quick=args.quick)
        parts[name] = part | origin | {"seconds": round(time.monotonic() - began_s)}
        notes = *part["problems"], *part.get("false_verdicts", [])
        print(f"{name}: {parts[name]['seconds']} s", *notes, sep="\n  ", flush=True)
        if args.out:  # an interrupted run keeps its finished parts
            result = {"figures": {"parts": parts}, "aims": report.aims_json(aims())}
            report.store(args.out, result)
    print(figures.fault_table(parts), figures.healthy_table(parts), sep="\n\n")
    return report.finish("silent_faults", {"parts": parts}, aims(), verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
