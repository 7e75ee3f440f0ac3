"""Code that the benchmarks use. Nothing here is a benchmark itself.

A benchmark that is a package keeps its own helpers. Those that releases documented as
`python benchmarks/NAME.py` stay single files, so their helpers are here too.
"""
