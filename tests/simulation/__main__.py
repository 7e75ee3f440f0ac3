"""python tests/simulation FIRST [END]: run these seeds. A single one prints its events."""

import sys
import time
import traceback
from collections import Counter
from pathlib import Path


def main(first, end=None):
    from simulation.scenario import Scenario
    from simulation.world import World

    seeds, failed, seen = range(first, end or first + 1), [], Counter()
    began_s = time.process_time()
    for seed in seeds:
        world, problem = World(Scenario.of(seed)), ""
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
    sys.path[:1] = [str(Path(__file__).parents[1] / name) for name in ("", "support", "fakes")]
    sys.exit(main(*map(int, sys.argv[1:])))
