"""Runs at the start of every Python process of the job whose checks are timed."""

import sys

from benchmarks.silent_faults.timing import Finder

sys.meta_path.insert(0, Finder)
