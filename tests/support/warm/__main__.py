"""Run a script or module whose jobs start warm.

PYTHONPATH=tests/support python -m warm SCRIPT [ARGUMENT...]
PYTHONPATH=tests/support python -m warm -m MODULE [ARGUMENT...]
"""

import os
import runpy
import sys

from warm.client import WarmStarts

if sys.argv[1:] in ([], ["-m"], ["--help"]):
    sys.exit(__doc__)
WarmStarts().install()
if sys.argv[1] == "-m":
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    del sys.argv[0]
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")
