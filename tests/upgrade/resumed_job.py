"""Resumes the run that a release left, with faults, until it is complete."""

from dataclasses import dataclass

from .harness import read_lines

THREE_EPOCHS = 18
"""Steps in which every job with rows completes its third epoch."""


@dataclass
class Resumed:
    exit_codes: list
    steps: int


def resume(workspace, *first_keys):
    """Resume, lose two roles, stop at SIGTERM, then finish with the session that was kept."""
    workspace.start_job(*first_keys)
    workspace.wait_for(
        lambda: workspace.step() > 8 and workspace.metrics()[-1]["participants"] == 2
    )
    heal_a_group(workspace)
    workspace.output("chaos", "run", "kill rollout")
    workspace.wait_steps(3)
    workspace.wait_for(lambda: workspace.step() >= THREE_EPOCHS)
    workspace.supervisor().terminate()  # a script has no handler, and would not wait for the save
    stopped = workspace.exit_code()

    steps = workspace.step() + 2
    changes = ("--fault_tolerance.replica_groups", 1, "--checkpoint.interval", 1)
    workspace.start_job("--training.steps", steps, *changes)
    return Resumed([stopped, workspace.exit_code()], steps)


def heal_a_group(workspace):
    def heals():
        return sum(event["kind"] == "heal" for event in read_lines(workspace.run / "events.jsonl"))

    before = heals()
    workspace.output("chaos", "run", "kill trainer-1")
    workspace.wait_for(lambda: heals() > before)
    workspace.wait_steps(2)
    workspace.wait_for(lambda: workspace.metrics()[-1]["participants"] == 2)
