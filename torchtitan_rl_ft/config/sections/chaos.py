"""`[chaos]`: faults to inject into the job."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from torchtitan_rl_ft.config.markers import MUTABLE, OPERATIONAL, Needs, Tunes, every_key, when
from torchtitan_rl_ft.config.ranges import (
    NonNegativeFloat,
)

_OFF = when("chaos.enable", False)


@every_key(OPERATIONAL, MUTABLE)
@dataclass(kw_only=True, slots=True)
class ChaosSection:
    enable: bool = False
    """Inject the faults of this section, to test or measure recovery (docs/reference/faults.md). If
    it lists none, the job is only prepared for faults from `torchtitan chaos`."""

    faults: Annotated[list[str], Tunes(_OFF)] = field(default_factory=list)
    """Faults to inject once each, such as "kill engine-1 at step 2"."""

    mtbf_s: Annotated[NonNegativeFloat, Needs("chaos.mtbf_faults"), Tunes(_OFF)] = 0.0
    """Mean seconds between random faults, exponentially distributed. 0: no random faults."""

    mtbf_faults: Annotated[list[str], Tunes(when("chaos.mtbf_s", 0))] = field(default_factory=list)
    """Faults from which the random ones are drawn, written without a time, such as "kill any
    trainer"."""

    replay: Annotated[str, Tunes(_OFF)] = ""
    """Recorded faults to inject again: a run's events.jsonl, or a file from `torchtitan chaos
    --record`. Empty: none."""

    replay_by: Literal["time", "step"] = "time"
    """When a recorded fault is injected. time: after the same training time. step: at the same
    delay after the same step."""

    seed: int = 0
    """Seed for random faults and for the choice of a target such as "any trainer"."""
