"""The same as `python -m benchmarks.publish_latency --part weight_handover`."""

from benchmarks.common.weight_paths.handover import main

if __name__ == "__main__":
    raise SystemExit(main())
