"""Keeps `python benchmarks/NAME.py` working.

A script has its own folder on the path, so `import benchmarks` finds this file, which puts the
package in its place.
"""

import importlib
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
del sys.modules[__name__]
importlib.import_module(__name__)
