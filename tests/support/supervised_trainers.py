"""Real trainers that are restarted when they exit."""

from __future__ import annotations

from trainer_run import TrainerRun

LAST_STEP = "last_step"  # tests/fakes/run_host.py
SLOWLY = ("--slow-s", "0.05")
KEYS = {
    "layers": 1,
    "optimizer__name": "SGD",
    "optimizer__lr": 0.05,
    "fault_tolerance__process_group_timeout_ms": 5000,
    "fault_tolerance__join_timeout_ms": 200,
    "checkpoint__interval": 5,
}


class Supervised:
    """Waits until all groups train. One that ended by itself meanwhile (another process took its
    port, say) is started again, as the supervisor would, some times."""

    def __init__(self, run: TrainerRun, max_restarts: int = 3) -> None:
        self._run, self._left = run, max_restarts

    def wait_all_in(self, step: int = 0) -> None:
        """Also until `step` is committed."""
        self._run.wait_for(
            lambda: self._all_in() and len(self._run.metrics()) >= step, "all groups to train"
        )

    def _all_in(self) -> bool:
        for group in range(self._run.groups):
            name = f"trainer-{group}"
            if self._run.processes[name][0].poll() is not None:
                assert self._left > 0, self._run.logs()
                self._left -= 1
                self._run.kill(name)
                self._run.start(name)
        rows = self._run.metrics()[-2:]
        return len(rows) == 2 and all(r["participants"] == self._run.groups for r in rows)


def end_after(run: TrainerRun, more: int) -> None:
    """Let the run end some steps from now, and its processes with it."""
    wanted = len({c["step"] for c in run.metrics()}) + more
    (run.run.path / LAST_STEP).write_text(str(wanted))
    for group in range(run.groups):
        assert run.wait_exit(f"trainer-{group}") == [0], run.logs()
    run.end_host()
    run.kill("lighthouse")
