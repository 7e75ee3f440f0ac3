"""python tests/simulation [generation] FIRST [END]: run these seeds. One prints its events."""

import sys
import time
import traceback
from collections import Counter
from importlib import import_module
from pathlib import Path


def main(package, first, end=None):
    scenario_of = import_module(f"{package}.scenario").Scenario.of
    world_of = import_module(f"{package}.world").World
    seeds, failed, seen = range(first, end or first + 1), [], Counter()
    began_s = time.process_time()
    for seed in seeds:
        world, problem = world_of(scenario_of(seed)), ""
        try:
            world.run()
        except Exception as error:
            failed.append(seed)
            problem = repr(error) if end else traceback.format_exc()
        if not end:
            print(world.story(), world.scenario, sep="\n")
        if problem:
            print(f"seed {seed}: {problem}", flush=True)
        seen += world.seen + Counter({"virtual seconds": int(world.now)})
    print(dict(sorted(seen.items())))
    print(f"{len(failed)} of {len(seeds)} seeds fail; {time.process_time() - began_s:.0f} CPU s")
    return bool(failed)


if __name__ == "__main__":
    tests = Path(__file__).resolve().parents[1]
    sys.path[:1] = map(str, (tests, tests / "support", tests / "fakes", tests.parent))
    part = [sys.argv.pop(1)] if sys.argv[1:2] == ["generation"] else []
    sys.exit(main(".".join(["simulation", *part]), *map(int, sys.argv[1:])))
