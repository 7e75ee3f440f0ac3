"""The released import path of the body of `POST /v1/scale`."""

from torchtitan_rl_ft.job.scaling import Scale

__all__ = ["Scale"]
