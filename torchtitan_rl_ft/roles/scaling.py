"""The released import path of the body of `POST /v1/scale`."""

import sys

from torchtitan_rl_ft.job.scaling import Scale

__all__ = ["Scale"]

sys.modules[__name__] = sys.modules["torchtitan_rl_ft.job.scaling"]
