"""Sizes that must divide one another: degrees, batches, sequences."""

from __future__ import annotations

import math
from collections.abc import Iterator

from torchtitan_rl_ft.config.derived import experts
from torchtitan_rl_ft.config.loading.automatic import data_parallel_parts
from torchtitan_rl_ft.config.planning.layout.choices import is_automatic
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob


def parallelism(job: CheckedJob) -> Iterator[Finding]:
    """Check that the parallel degrees multiply to a group's ranks, and divide the sequence."""
    get, ft = job.resolved.get, job.resolved.sections.fault_tolerance
    degrees = [
        f"parallelism.{name}"
        for name in (
            "data_parallel_replicate_degree",
            "context_parallel_degree",
            "tensor_parallel_degree",
        )
    ]
    shard = "parallelism.data_parallel_shard_degree"
    wrong = [path for path in degrees if get(path) < 1]
    if wrong or (get(shard) < 1 and get(shard) != -1):
        for path in wrong or [shard]:
            yield job.broken(f"{path} must be positive", path)
        return
    if ft.enable and get("parallelism.data_parallel_replicate_degree") > 1:
        yield job.broken(
            "with fault tolerance, replicate with fault_tolerance.replica_groups instead",
            "parallelism.data_parallel_replicate_degree",
            "fault_tolerance.enable",
        )
    others = math.prod(get(path) for path in degrees)
    sharded = max(1, ft.ranks_per_group // others) if get(shard) == -1 else get(shard)
    if others * sharded != ft.ranks_per_group:
        yield job.broken(
            "the product of the parallel degrees must equal ranks_per_group",
            "fault_tolerance.ranks_per_group",
            *(path for path in degrees if get(path) > 1),
            shard,
        )
    tensor = "parallelism.tensor_parallel_degree"
    if get("parallelism.enable_sequence_parallel") and get("training.seq_len") % get(tensor):
        yield job.broken(
            f"with sequence parallelism, seq_len must be a multiple of {get(tensor)}",
            "training.seq_len",
            tensor,
        )


def expert_parallelism(job: CheckedJob) -> Iterator[Finding]:
    """Check the expert degree against the ranks. `check_experts` compares it with the model, once
    that has a folder."""
    get, ranks = job.resolved.get, "fault_tolerance.ranks_per_group"
    degree, copies = get(experts.DEGREE), get("parallelism.data_parallel_replicate_degree")
    yield from job.positive("parallelism", "expert_parallel_degree")
    if degree <= 1:
        return
    if not get("model.hf_assets_path") and get("model.flavor") == "tiny":
        yield job.broken(experts.NO_EXPERTS, experts.DEGREE)
        return
    shards = get(ranks) // max(1, copies)
    if shards % degree:
        rule = f"expert_parallel_degree must divide the ranks that share a model ({shards})"
        yield job.broken(rule, experts.DEGREE, ranks)


def batch(job: CheckedJob) -> Iterator[Finding]:
    """Check that a batch divides evenly over the data-parallel ranks of a manual layout."""
    rl, ft = job.resolved.sections.rl, job.resolved.sections.fault_tolerance
    yield from job.positive("training", "local_batch_size", "seq_len")
    for problem in job.positive("training", "steps"):
        yield refusal(f"{problem.text}; to score a model without training, use `torchtitan eval`")
    samples = rl.groups_per_step * rl.samples_per_prompt
    degrees = job.resolved.values["parallelism"]
    parts = data_parallel_parts(ft.replica_groups, ft.ranks_per_group, degrees)
    if samples < 1 or parts < 1:
        return
    # Any split gives the same gradient. An automatic layout must suit any number of GPUs.
    if samples % parts and not is_automatic(job.resolved):
        down = samples // parts * parts
        nearest = " or ".join(str(n) for n in (down, down + parts) if n)
        yield job.broken(
            f"a batch of {samples} samples cannot be split evenly over {parts} data-parallel "
            f"ranks in all replica groups; use {nearest} samples",
            "rl.groups_per_step",
            "rl.samples_per_prompt",
            "fault_tolerance.replica_groups",
            "fault_tolerance.ranks_per_group",
        )


def lengths(job: CheckedJob) -> Iterator[Finding]:
    """Check that the longest sample fits a sequence, and that no set's limit exceeds the job's."""
    rollout = job.resolved.sections.rollout
    longest = rollout.max_prompt_tokens + rollout.max_response_tokens
    if longest > job.resolved.get("training.seq_len"):
        yield job.broken(
            "max_prompt_tokens + max_response_tokens must not exceed seq_len",
            "rollout.max_prompt_tokens",
            "rollout.max_response_tokens",
            "training.seq_len",
        )
