"""The same as `python -m benchmarks.overhead --part routing`."""

from benchmarks.overhead.routing import main

if __name__ == "__main__":
    raise SystemExit(main())
