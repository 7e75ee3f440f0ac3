"""Runs a program, and writes the seconds that it and all its descendants have used to a file.

    python meter.py FILE PROGRAM [ARGUMENT...]

Engines outlive the process that starts them, so `time` would miss them. SIGTERM is passed on.
"""

import contextlib
import json
import os
import resource
import signal
import subprocess
import sys
import time
from pathlib import Path

from torchtitan_rl_ft.base.host.process import adopt_orphans


def main(file: str, *command: str) -> int:
    adopt_orphans()
    began_s = time.monotonic()
    child = subprocess.Popen(command)
    signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    code = child.wait()
    wall_s = time.monotonic() - began_s
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    Path(file).write_text(json.dumps({"cpu_s": used.ru_utime + used.ru_stime, "wall_s": wall_s}))
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
