"""`torchtitan` with a planner that sees so many GPUs of 24 GB. All roles run on the CPU.

python planned_job.py GPUS ARGUMENTS...
"""

import sys

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.host.gpus import Gpu
from torchtitan_rl_ft.job.preflight.checks import settling
from torchtitan_rl_ft.job.preflight.start import Start

if __name__ == "__main__":
    settling.visible_gpus = lambda: tuple(Gpu(str(n), 24 << 30) for n in range(int(sys.argv[1])))
    Start.host_bytes = None  # the layout must not depend on this machine
    sys.exit(cli.main(sys.argv[2:]))
