"""The floor of a trainer kill in a job of two groups: the share that was lost with the victim.

A group holds a share from the moment it is given the batch until the gradients are summed. If it is
killed then, the floor is the usual duration of one pass, which another group must now make.
Otherwise it is 0, even if the survivor trains that step alone: a faster restart would avoid that.

The floor does not depend on how the job recovers. Only a replacement that is ready before the
survivor's own pass ends could cost less.
"""

ABOVE_FLOOR_STEPS = 0.1
"""The aim for the mean cost above the floor."""


def floor_steps(phase: str, pass_steps: float) -> float:
    """For a group killed in `phase`, if an undisturbed pass takes this share of a step."""
    return pass_steps if phase in ("quorum", "forward_backward", "reduce") else 0.0
