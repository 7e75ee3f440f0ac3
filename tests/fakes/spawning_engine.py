"""For `rollout.engine_python`: a real CPU engine that starts as on a GPU. It spawns its children,
and each runs sglang_server.py as its main module. All files are imported by path."""

import runpy
import sys
from pathlib import Path

PROGRAMS = Path(__file__).parents[2] / "torchtitan_rl_ft" / "platform"
sys.path.insert(0, str(PROGRAMS))

import sglang_cpu  # noqa: E402

sglang_cpu._fork_children = lambda: None
if __name__ == "__mp_main__":
    sglang_cpu.serve = lambda _: runpy.run_path(str(PROGRAMS / "sglang_server.py"), None, __name__)
if sys.argv[1] != "-c":  # the search for CUDA's runtime
    sglang_cpu.main(sys.argv[2:])
