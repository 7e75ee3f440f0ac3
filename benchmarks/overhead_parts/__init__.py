"""The costs of single features, run by `python -m benchmarks.overhead --part NAME`."""
