"""The released import path of `events/ettr.py`."""

from torchtitan_rl_ft.events.accounts import Ettr, EttrSample, Figure
from torchtitan_rl_ft.events.ettr import measure, samples

__all__ = ["Ettr", "EttrSample", "Figure", "measure", "samples"]
