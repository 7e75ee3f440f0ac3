"""The same as `python -m benchmarks.overhead --part run_trace`."""

from benchmarks.overhead.run_trace import main

if __name__ == "__main__":
    raise SystemExit(main())
