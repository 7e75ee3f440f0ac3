"""The jobs and figures of `benchmarks.semi_sync`."""
