"""The releases whose stored runs are kept here, and the job that each one ran."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Release:
    commit: str
    folder: Path
    job: tuple[str, ...]
    """The command that wrote killed_run.tar.xz."""

    sealed: int = 6
    """The number of batches that the job had sealed when it was killed."""

    plugins: tuple[str, ...] = ()
    """What its plug-in history depends on. `{}` is the working folder."""

    script: str = ""
    """The script that takes the words of `job`, if `torchtitan` does not."""

    @property
    def todays_job(self):
        """`job` after the changelog's upgrade steps."""
        return tuple("memory" if word == "nixl" else word for word in self.job)

    def __str__(self):
        return self.commit


RUN = (
    *("run", "job.toml", "--job.dump_folder", "run"),
    *("--training.steps", "100000", "--checkpoint.interval", "4"),
    *("--rollout.session_id", "released"),
    *("--rollout.save_debug_rollout_data", "rollouts/{rollout_id}.safetensors"),
    *("--rollout.save_debug_train_data", "trained/{rollout_id}.safetensors"),
    "--recovery.auto_continue_train",
    "--recovery.exit_signal_handler",
    "--recovery.run_workload_inspector_server",
)
ONE_ENGINE = ("--rollout.engines", "1")
# The weights stay in the workspace, so that two tests cannot meet.
NIXL = ("--rollout.weight_transport", "nixl", "--weights.memory_folder", "/WORKSPACE")

FIRST = Release(
    commit="5b6c6ea",
    folder=Path(__file__).with_name("release"),
    job=(
        *RUN,
        *ONE_ENGINE,
        *("--rl.data_source", "released_plugin:Questions"),
        *("--rl.reward", "released_plugin:Score?offset=10"),
        *("--rl.filter", "released_plugin:every_fifth"),
        *("--rollout.weight_transport", "disk"),
    ),
)

SECOND = Release(
    commit="1501a2d",
    folder=Path(__file__).with_name("release_1501a2d"),
    job=(*RUN, *ONE_ENGINE, *NIXL),  # with the files of data_job/
    plugins=("{}/reward.py:compute_score", "reward:crash_on_one_prompt"),
)

THIRD = Release(
    commit="41bc0ae",
    folder=Path(__file__).with_name("release_41bc0ae"),
    job=SECOND.job,  # with the files of episode_job/
    sealed=5,
    plugins=("{}/game.py:reward", "{}/game.py:TwoDigits"),
)

FOURTH = Release(
    commit="9a07da2",
    folder=Path(__file__).with_name("release_9a07da2"),
    job=(*RUN, *NIXL),  # with the files of agent_job/
    sealed=5,
    plugins=("{}/reward.py:reward", "{}/agent.py:play"),
)

FIFTH = Release(
    commit="0e9b90f",
    folder=Path(__file__).with_name("release_0e9b90f"),
    job=NIXL,  # with the files of script_job/
    sealed=5,
    script="train.py",
)

SIXTH = Release(
    commit="615361ac",
    folder=Path(__file__).with_name("release_615361ac"),
    job=NIXL,  # with the files of settings_job/
    sealed=5,
    script="train.py",
)

SEVENTH = Release(
    commit="4a41b21d",
    folder=Path(__file__).with_name("release_4a41b21d"),
    job=NIXL,  # with the files of settings_job/
    sealed=5,
    script="train.py",
)

RELEASES = (FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH)

BEFORE_FORMATS = RELEASES[: RELEASES.index(SEVENTH)]
"""The releases whose run folders have no format number."""
