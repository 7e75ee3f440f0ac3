"""Which serving session a job belongs to, and which keys a job may change when it takes one over.

The id must not depend on the trainer's layout. Retained engines must be the ones that the new
configuration would start, so every key is frozen unless it is listed here as mutable.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.loading.automatic import PRECISION
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.schema.added_keys import was_added
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.models.hub import is_hub_name

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

MUTABLE_SECTIONS = frozenset(
    {
        "activation_checkpoint",
        "chaos",
        "comm",
        "compile",
        "export",
        "job",
        "metrics",
        "observability",
        "otel",
        "parallelism",
        "profiling",
        "recovery",
    }
)
"""Sections in which every key may change."""

MUTABLE_KEYS = frozenset(
    {
        # Length of the run, micro-batches and memory of the trainer. The global batch is frozen.
        "training.steps",
        "training.local_batch_size",
        "training.seq_len",
        "training.enable_cpu_offload",
        "training.disable_cuda_graphs",
        "training.gc_freq",
        "training.gc_debug",
        # When and where checkpoints are saved. The initial checkpoint is frozen.
        "checkpoint.enable",
        "checkpoint.folder",
        "checkpoint.interval",
        "checkpoint.last_save_model_only",
        "checkpoint.last_save_in_hf",
        "checkpoint.export_dtype",
        "checkpoint.keep_latest_k",
        "checkpoint.load_step",
        "checkpoint.enable_first_step_checkpoint",
        "checkpoint.async_mode",
        "debug.detect_anomaly",
        "debug.enable_structured_logging",
        "debug.print_config",
        "debug.save_config_file",
        "debug.spmd_typechecking",
        # Number and timeouts of replica groups. The semi-sync algorithm is frozen.
        "fault_tolerance.enable",
        "fault_tolerance.process_group",
        "fault_tolerance.process_group_timeout_ms",
        "fault_tolerance.replica_id",
        "fault_tolerance.group_size",
        "fault_tolerance.min_replica_size",
        "fault_tolerance.replica_groups",
        "fault_tolerance.ranks_per_group",
        "fault_tolerance.heartbeat_interval_ms",
        "fault_tolerance.heartbeat_timeout_ms",
        "fault_tolerance.join_timeout_ms",
        "fault_tolerance.quorum_tick_ms",
        "fault_tolerance.lighthouse_min_replicas",
        "fault_tolerance.quorum_timeout_s",
        "fault_tolerance.quorum_retries",
        "fault_tolerance.connect_timeout_s",
        "fault_tolerance.manager_timeout_s",
        "fault_tolerance.max_commit_retries",
        "cluster.nodes_per_group",
        # How a job joins its cluster. job/session.py checks that it is the session's.
        "cluster.address",
        "cluster.allow_unauthenticated",
        "cluster.expected_nodes",
        "cluster.join_timeout_s",
        "environment.python",
        "environment.recovery",
        "environment.timeout_s",
        "environment.workers",
        "rl.clip_against",
        "rl.epochs",
        "rl.eval_interval",
        "rl.eval_samples_per_prompt",
        "rl.eval_temperature",
        "rl.eval_top_k",
        "rl.eval_top_p",
        "rl.isolate_rewards",
        "rl.max_reward_failures",
        "rl.reward_timeout_s",
        "rl.reward_workers",
        # Health checks, the session's own keys, and how weights reach the engines.
        "rollout.use_fault_tolerance",
        "rollout.health_check_first_wait",
        "rollout.health_check_interval",
        "rollout.health_check_timeout",
        "rollout.health_check_failure_threshold",
        "rollout.cleanup_timeout",
        "rollout.session_id",
        "rollout.retain_ttl",
        "rollout.keep_serving",
        "rollout.publish_buffer_mb",
        "rollout.weight_transport",
    }
)

PATH_KEYS = frozenset({"model.hf_assets_path", "rl.kl_reference", "rollout.data_dir"})
"""Compared as absolute paths."""

_HASHED_SECTIONS = ("model", "rl", "rollout")


@dataclass(frozen=True)
class SessionIdentity:
    """A session's id, usable as a folder name, and the rule that produced it."""

    id: str
    rule: str


def identify(job: Resolved) -> SessionIdentity:
    """A debug mode gets its own session, so that it never touches that of the normal job."""
    found = _first_rule(job)
    mode = debug_mode(job.sections.rollout)
    if mode is DebugMode.NONE:
        return found
    return SessionIdentity(f"{found.id}.{mode}", f"{found.rule}; rollout.debug_mode")


def _first_rule(job: Resolved) -> SessionIdentity:
    rollout = job.sections.rollout
    if rollout.session_id:
        return SessionIdentity(rollout.session_id, "rollout.session_id")
    if rollout.data_dir and job.given("rollout.data_dir"):
        folder = _absolute(rollout.data_dir)
        if not rollout.queue_run_id:
            return _named("data", "rollout.data_dir", folder)
        text = f"{folder}, {rollout.queue_run_id}"
        return _named("data", "rollout.data_dir, rollout.queue_run_id", text)
    if rollout.save_debug_rollout_data:
        template = _absolute(str(job.run_folder.path / rollout.save_debug_rollout_data))
        return _named("dump", "rollout.save_debug_rollout_data", template)
    if job.get("checkpoint.enable"):
        folder = job.run_folder.path / str(job.get("checkpoint.folder"))
        return _named("checkpoint", "checkpoint folder", _absolute(str(folder)))
    hashed = {k: v for k, v in frozen(job).items() if k.partition(".")[0] in _HASHED_SECTIONS}
    digest = hashlib.sha256(json.dumps(hashed, sort_keys=True).encode()).hexdigest()[:16]
    return SessionIdentity(f"config-{digest}", "hash of model and rollout configuration")


def _named(kind: str, rule: str, text: str) -> SessionIdentity:
    digest = hashlib.sha256(f"{kind}|{text}".encode()).hexdigest()[:16]
    return SessionIdentity(f"{kind}-{digest}", f"{rule}: {text}")


def _absolute(path: str) -> str:
    return os.path.realpath(os.path.expanduser(path))


def frozen(job: Resolved) -> dict[str, Any]:
    """The values, by "section.key", that a job must keep to take over the session."""
    found = {}
    for section, keys in job.values.items():
        if section in MUTABLE_SECTIONS:
            continue
        for key, value in keys.items():
            path = f"{section}.{key}"
            if path == PRECISION and not job.is_set(path):  # the same before and after it is stored
                value = load_schema().find(path).default
            if job.origins[path].source is Source.MODEL_DEFAULT:  # as in an earlier release
                value = load_schema().find(path).default
            unused = was_added(path) and value == load_schema().find(path).default
            if path not in MUTABLE_KEYS and not unused:
                found[path] = _absolute(value) if _is_local_path(path, value) else value
    return found


def _is_local_path(path: str, value: Any) -> bool:
    if path == "model.hf_assets_path" and is_hub_name(value):
        return False
    return path in PATH_KEYS and bool(value)


def differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """One message for each frozen key that was changed, added or removed."""
    texts = []
    for path in sorted(old.keys() | new.keys()):
        if path not in new:
            texts.append(f"{path} was {_shown(old[path])} and is gone")
        elif path not in old:
            texts.append(f"{path} = {_shown(new[path])} is new")
        elif old[path] != new[path]:
            texts.append(f"{path} was {_shown(old[path])}, is {_shown(new[path])}")
    return texts


def _shown(value: Any) -> str:
    return json.dumps(value, sort_keys=True)
