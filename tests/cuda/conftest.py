import pytest
from null_gpu.trace import tracer


@pytest.fixture(scope="module")
def trace():
    """`null_gpu.trace.trace`, with one import of the libraries for all tests of a file."""
    with tracer() as trace:
        yield trace
