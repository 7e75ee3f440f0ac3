"""Keeps a trainer out of the memory of the resident engine on its GPU.

Without a limit, the allocator would take that memory while the engine starts or restarts, and the
engine would fail for it. With one, the trainer runs out first, and makes its passes smaller.
"""

from __future__ import annotations

import torch

from torchtitan_rl_ft.config.planning.engine_options import GPU_CONTEXT
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.memory import trainer_rank
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.planning.warm_memory import waiting_bytes
from torchtitan_rl_ft.config.resolve import Resolved


def leave_room_for_engine(job: Resolved, device: torch.device) -> None:
    """Limit this process's allocator, if the job has resident engines. Call it before the model is
    built."""
    resident = job.sections.rollout.is_resident and JobPlan.of(job.sections).colocated
    if not (resident and device.type == "cuda" and (model := policy_size(job))):
        return
    _, total = torch.cuda.mem_get_info(device)
    own = total - trainer_rank(job, model, on_gpu=True).beside - GPU_CONTEXT
    own -= waiting_bytes(job.sections)
    if own > 0:  # otherwise the start has warned that the job does not fit
        torch.cuda.set_per_process_memory_fraction(own / total, device)
