"""Runs a command on null GPUs: `PYTHONPATH=tests/support python -m null_gpu COMMAND...`."""

import argparse
import os

from null_gpu.library import environment

parser = argparse.ArgumentParser("python -m null_gpu", description=__doc__)
parser.add_argument("--mib", type=int, help="the device memory that each process can get")
parser.add_argument("--sm", type=int, default=90, help="the architecture, such as 89 or 90")
parser.add_argument("program")
parser.add_argument("arguments", nargs=argparse.REMAINDER)
options = parser.parse_args()
os.environ.update(environment(options.mib, options.sm))
os.execvp(options.program, [options.program, *options.arguments])
