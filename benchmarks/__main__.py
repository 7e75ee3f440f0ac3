"""Lists the benchmarks."""

import argparse

from benchmarks.common.catalog import summaries

USAGE = """\
Run one from the repository's root with `python -m benchmarks.NAME`. Each takes:

  --help      show its method and its other options
  --quick     make a short run
  --verify    exit with 1 if a result misses its aim
  --out PATH  write the result there

BENCHMARKS.md has the stored results, and `python -m benchmarks.pages` regenerates it."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    if extra := parser.parse_known_args()[1]:
        parser.error(f"unexpected {extra[0]!r}: run a benchmark with `python -m benchmarks.NAME`")
    found = summaries()
    width = max(map(len, found))
    for name, summary in found.items():
        print(f"{name:{width}}  {summary}")
    print(f"\n{USAGE}")


if __name__ == "__main__":
    main()
