"""The same as `python -m benchmarks.overhead --part partials`."""

from benchmarks.overhead.partials import main

if __name__ == "__main__":
    raise SystemExit(main())
