"""Whether a job's settings suit the experts of its model."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived import routes
from torchtitan_rl_ft.config.loading.automatic import on_gpus
from torchtitan_rl_ft.models.architecture import Experts
from torchtitan_rl_ft.models.hf_config import ModelConfigError

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

DEGREE = "parallelism.expert_parallel_degree"
NO_EXPERTS = "the model has no experts; leave expert_parallel_degree out"


def check_experts(job: Resolved, experts: Experts | None, hidden_dim: int) -> None:
    """Raises ModelConfigError."""
    degree, tensor = max(1, job.get(DEGREE)), "parallelism.tensor_parallel_degree"
    if experts is None:
        if degree > 1:
            raise ModelConfigError(f"{NO_EXPERTS}: {job.where(DEGREE)}")
    elif experts.count % degree:
        raise ModelConfigError(
            f"{job.where(DEGREE)} must divide the model's {experts.count} experts"
        )
    elif job.get(ranks := "fault_tolerance.ranks_per_group") > experts.count:
        raise ModelConfigError(
            f"{job.where(ranks)} exceeds the model's {experts.count} experts; use more replica "
            "groups of fewer ranks"
        )
    elif degree == 1 and hidden_dim % (Experts.ALIGNMENT * max(1, job.get(tensor))):
        raise ModelConfigError(
            f"{job.where(tensor)} must split an expert's width of {hidden_dim} into multiples of "
            f"{Experts.ALIGNMENT}; lower it, or set {DEGREE}"
        )
    elif job.get("compile.enable") and "model" in job.get("compile.components"):
        precision = "training.mixed_precision_param"  # a CPU computes in float32 unless it is set
        if job.get(precision) != "bfloat16" or not (job.is_set(precision) or on_gpus(job.values)):
            raise ModelConfigError(
                f'torch compiles experts only in bfloat16: set {precision} = "bfloat16", or turn '
                f"off {job.where('compile.enable')}"
            )


def check_routes(job: Resolved, experts: Experts | None) -> None:
    """Raise ModelConfigError if the job insists on routes that its engines cannot report."""
    rl = job.sections.rl
    if experts is None or not rl.routing_replay or rl.routes_from != "engine":
        return
    reason = routes.why_no_engine_routes(job.sections, experts)
    if reason:
        raise ModelConfigError(f"{reason}: change that, or remove {job.where(routes.KEY)}")
