"""The memory and disk that the records of tokens take (models/token_records/)."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.token_records import needed_kinds
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.planning.concurrency import training_groups
from torchtitan_rl_ft.config.planning.engine_options import FILL
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import Dimensions

LENGTH_BYTES = 4
"""Each token has the length of its record, also if that is empty."""


def group_bytes(job: Resolved, model: Dimensions) -> int:
    """The records of one prompt group whose samples are of the greatest length."""
    prompt = job.sections.rollout.max_prompt_tokens
    response = job.sections.rollout.max_response_tokens
    sample = 0
    for kind in needed_kinds(job, model):
        covered = response + prompt * kind.covers_input
        sample += covered * kind.bytes_per_token + (prompt + response) * LENGTH_BYTES
    return job.sections.rl.samples_per_prompt * sample


def head_bytes(job: Resolved, model: Dimensions) -> int:
    """Serving and rollout each hold the records of the groups that are being generated."""
    return int(2 * training_groups(job) * FILL * group_bytes(job, model))


def rank_bytes(job: Resolved, model: Dimensions) -> int:
    """A trainer's rank holds the records of its share of a batch, which is largest when the fewest
    replica groups are left. Ranks that split a sample each have all of its records."""
    ft = job.sections.fault_tolerance
    splitting = ("parallelism.tensor_parallel_degree", "parallelism.context_parallel_degree")
    tensor, context = (max(1, job.get(key)) for key in splitting)
    shares = max(1, ft.min_replica_size) * max(1, ft.ranks_per_group // (tensor * context))
    return int(groups_per_batch(job.sections.rl, ft) * FILL * group_bytes(job, model) / shares)
