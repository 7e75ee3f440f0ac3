"""Keys and waits for real trainers on a simulated device."""

from __future__ import annotations

from trainer_run import TrainerRun

GUARDS = {
    "recovery__replica_hash_interval": 1,
    "recovery__check_for_large_grads": True,
    "recovery__anomaly_warmup_steps": 1,
    "recovery__anomaly_factor": 1.0001,  # so that anomalies are reported
}
SYNC = {
    "ranks": 2,
    "rl__kl_coef": 0.1,
    "rollout__weight_transport": "nixl",
    "recovery__rerun_mode": "validate_results",
    "rollout__save_debug_train_data": "dumps/{rollout_id}.pt",
}
STREAMED = {
    "fault_tolerance__semi_sync_method": "diloco",
    "fault_tolerance__sync_steps": 4,
    "fault_tolerance__num_fragments": 2,
    "fault_tolerance__fragment_sync_delay": 1,
    "fault_tolerance__should_quantize": True,
    "checkpoint__async_mode": "async",
}


def commits(run: TrainerRun, participants: int) -> None:
    seen = len(run.metrics())

    def done() -> bool:
        ranks = [rank for processes in run.processes.values() for rank in processes]
        assert all(rank.poll() is None for rank in ranks), run.logs()
        return [m["participants"] for m in run.metrics()[seen:][-2:]] == [participants] * 2

    run.wait_for(done, f"two commits of {participants} groups", 150)
