"""The released import path of `supervisor/escalation.py` and `supervisor/restarts.py`."""

from torchtitan_rl_ft.supervisor.escalation import Rung
from torchtitan_rl_ft.supervisor.restarts import RestartLimits

__all__ = ["RestartLimits", "Rung"]
