"""`python -m benchmarks` lists the benchmarks, and says how to run them."""

import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]

# Benchmarks start and watch jobs with the helpers of the tests.
sys.path += [str(ROOT / folder) for folder in ("tests", "tests/support", "tests/fakes")]
