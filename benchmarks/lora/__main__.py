"""LoRA on SmolLM2-135M: the cost of its state, and what it learns under kills.

    python -m benchmarks.lora [--parts PART ...] [--quick] [--verify] [--out FILE] [JOB KEYS]

state: heals and saves, against full training. Aims: a tenth of the bytes, a fifth of the time.
float32, bfloat16: the example task with engines of that dtype and two kills, scored by transformers
with PEFT. Aim: 50 points gained.

The parts that are not run stay in --out, each with its commit.
"""

from __future__ import annotations

import contextlib
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common import provenance
from benchmarks.common.learning import series
from benchmarks.lora import learning, state
from benchmarks.report import Aim, finish

PARTS = ("state", *learning.PARTS)


def aims_of(parts: dict[str, Any]) -> dict[str, Aim]:
    aims = {"problems": Aim(sum(len(part["problems"]) for part in parts.values()), 0)}
    for name, part in parts.items():
        if not part["problems"]:
            aims |= state.aims(part) if name == "state" else learning.aims(name, part)
    return aims


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    args, overrides = series.parse(parser)
    parts: dict[str, Any] = {}
    if args.out and args.out.exists():
        try:
            parts = json.loads(args.out.read_bytes())["figures"]["parts"]
        except (ValueError, KeyError, TypeError):
            parser.error(f"--out {args.out} holds no result of this benchmark: name another file")
    origin = provenance.of_this_run()
    commit = origin["commit"]
    inputs = {"commit": commit, "quick": args.quick, "overrides": overrides}
    for name in args.parts:
        done = (inputs | {"problems": []}).items() <= parts.get(name, {}).items()
        if args.resume and done and not commit.endswith(provenance.DIRTY):
            continue
        print(f"{name}: running", flush=True)
        with contextlib.ExitStack() as stack:
            parent = args.folder or stack.enter_context(tempfile.TemporaryDirectory())
            folder = Path(parent, name).resolve()
            if name == "state":
                parts[name] = inputs | state.measure(folder, overrides, args.quick)
            else:
                parts[name] = inputs | learning.measure(folder, name, overrides, args.quick)
        parts[name]["provenance"] = origin
        if args.out:
            args.out.parent.mkdir(parents=True, exist_ok=True)
            args.out.write_text(json.dumps({"figures": {"parts": parts}}) + "\n")
    return finish("lora", {"parts": parts}, aims_of(parts), verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
