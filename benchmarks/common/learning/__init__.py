"""What the benchmarks that train the example job share: one run, and its record."""
