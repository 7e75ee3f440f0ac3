"""The headlines and sections of the page, in order."""

from __future__ import annotations

from collections.abc import Callable

from benchmarks.sections import (
    accuracy_under_faults,
    bfloat16,
    episodes,
    ettr_live,
    fault_cost,
    faults,
    gpu_traces,
    install,
    large_job,
    lone_group,
    lora,
    mirror_speed,
    overhead,
    placement,
    scale,
    semi_sync,
    silent_faults,
    step_profile,
    sync_vs_async,
    trainer_recovery,
    training,
    trust_region,
    versus_trl,
    weights,
)
from benchmarks.sections.result import Result

HEADLINES: dict[str, tuple[str, Callable[[Result], str]]] = {
    "accuracy_under_faults": (
        "Results under faults",
        accuracy_under_faults.accuracy_under_faults_headline,
    ),
    "ettr_live": ("Throughput under kills", ettr_live.ettr_live_headline),
    "ettr_mixed": ("Throughput under mixed faults", ettr_live.ettr_mixed_headline),
    "replica_loss": ("A killed trainer group", faults.replica_loss_headline),
    "lone_group": ("A kill of the only group", lone_group.lone_group_headline),
    "host_loss": ("A lost host", faults.host_loss_headline),
    "soak": ("Random faults", faults.soak_headline),
    "silent_faults": ("Wrong and slow parts", silent_faults.silent_faults_headline),
    "episodes": ("Episodes with tools", episodes.episodes_headline),
    "versus_trl": ("Speed against TRL without vLLM", versus_trl.versus_trl_headline),
    "train_throughput": ("Cost of fault tolerance", training.train_throughput_headline),
    "overhead": ("Cost of the journal and monitoring", overhead.overhead_headline),
}
"""By result file: the title and the text of a row in the opening table. The text has no aim or
verdict, and can follow "On PROCESSOR, "."""

IN_README = "accuracy_under_faults", "ettr_mixed", "versus_trl"
"""The headlines of the README's list."""

COMMANDS = {
    "ettr_mixed": "ettr_live --only mixed",
    "large_job_export": "large_job --part export",
    "large_job_faults": "real_size --part faults",
    "lone_group": "fault_cost.lone_group",
    "semi_sync": "semi_sync --pairs 3 --skip-plain",
    "semi_sync_8bit": "semi_sync",
    "train_throughput": "train_throughput --steps 20",
    "versus_trl": "versus_trl --parts long short lora",
}
"""What follows `python -m benchmarks.` for each stored result, if that is not just its name."""

SECTIONS: dict[str, Callable[[Result], list[str]]] = {
    section.__name__: section
    for section in (
        versus_trl.versus_trl,
        accuracy_under_faults.accuracy_under_faults,
        episodes.episodes,
        sync_vs_async.sync_vs_async,
        trust_region.trust_region,
        lora.lora,
        bfloat16.bfloat16,
        fault_cost.fault_cost,
        lone_group.lone_group,
        step_profile.step_profile,
        faults.replica_loss,
        faults.host_loss,
        trainer_recovery.trainer_recovery,
        faults.engine_recovery,
        faults.detection,
        ettr_live.ettr_live,
        ettr_live.ettr_mixed,
        faults.soak,
        silent_faults.silent_faults,
        training.train_throughput,
        overhead.overhead,
        weights.weight_sync,
        training.packed_rows,
        semi_sync.semi_sync,
        semi_sync.semi_sync_8bit,
        training.loss_memory,
        training.context_memory,
        training.memory_estimate,
        gpu_traces.gpu_traces,
        weights.publish_latency,
        weights.heal_speed,
        mirror_speed.mirror_speed,
        placement.placement,
        placement.uneven_answers,
        scale.real_size,
        large_job.large_job,
        large_job.large_job_faults,
        large_job.large_job_export,
        scale.data_loading,
        scale.waiting_rewards,
        scale.simulator,
        install.install,
    )
}
"""By result file, in the order of the page."""
