"""The released import path of `events/ettr.py`."""

from torchtitan_rl_ft.events.ettr import Ettr, EttrSample, Figure, measure, samples

__all__ = ["Ettr", "EttrSample", "Figure", "measure", "samples"]
