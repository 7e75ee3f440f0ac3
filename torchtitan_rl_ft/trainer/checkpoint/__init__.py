"""Checkpoints that commit together with the journal."""

from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager

__all__ = ["RLCheckpointManager"]
