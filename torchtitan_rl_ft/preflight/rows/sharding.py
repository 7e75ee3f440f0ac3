"""Whether SGLang can split each group's model over the GPUs of an engine."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.frozen_models import frozen_preview
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.model_folder import source_folder
from torchtitan_rl_ft.host.gpus import visible_gpus
from torchtitan_rl_ft.models.size import read_dimensions
from torchtitan_rl_ft.planning.engine_sharding import Sharding, tensor_parallel_sizes
from torchtitan_rl_ft.preflight.findings import Finding, refusal
from torchtitan_rl_ft.preflight.rules.engine_arguments import SHARED
from torchtitan_rl_ft.preflight.start import Start


def engines(start: Start) -> Iterator[Finding]:
    job, plan, rollout = start.job, start.plan, start.job.sections.rollout
    if not (plan.generates and job.sections.job.use_gpus and (plan.on_cluster or visible_gpus())):
        return
    policy = start.size or read_dimensions(source_folder(job))
    for i, group in enumerate(engine_groups(rollout)):
        sharding = Sharding.of([*rollout.engine_args, *group.engine_args])
        model = read_dimensions(frozen_preview(job.run_folder, group)) if group.model else policy
        if group.engines and model and (problem := sharding.problem(model)):
            shared = sharding == Sharding.of(rollout.engine_args)
            path = SHARED if shared else f"rollout.groups[{i}].engine_args"
            sizes = ", ".join(map(str, tensor_parallel_sizes(model)))
            yield refusal(
                f"{path} has --tp-size {sharding.tensor}, which does not suit the model: "
                f"{problem}; use one of {sizes} ({job.origins[path.partition('[')[0]]})"
            )
