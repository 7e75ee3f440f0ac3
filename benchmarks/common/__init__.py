"""Code that the benchmarks use. Nothing here is a benchmark itself.

A benchmark that is a package keeps its own helpers.
"""
