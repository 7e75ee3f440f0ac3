"""Held-out accuracy of the example job with and without faults."""
