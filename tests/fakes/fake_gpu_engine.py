"""Stands for `rollout.engine_python` in a job on GPUs. Its engines are fakes in bfloat16.

python fake_gpu_engine.py [ARGUMENT OF THE INTERPRETER ...]
"""

import asyncio
import os
import sys


def serve() -> None:
    import fake_sglang
    import fake_state
    from ml_dtypes import bfloat16

    load = fake_state.load_file
    fake_state.load_file = lambda file: {k: v.astype(bfloat16) for k, v in load(file).items()}
    asyncio.run(fake_sglang.main())


if __name__ == "__main__":
    if sys.argv[1].endswith("sglang_server.py"):
        serve()
    elif sys.argv[1].endswith("cuda_probe.py"):
        print("[null, null]")
    else:
        os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
