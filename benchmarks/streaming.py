"""The same as `python -m benchmarks.overhead --part streaming`."""

from benchmarks.overhead.streaming import main

if __name__ == "__main__":
    raise SystemExit(main())
