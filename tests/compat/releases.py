"""The pinned releases: where their pins are, the job that each one ran, and what it documented."""

import json
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Release:
    commit: str
    folder: Path
    job: tuple[str, ...]
    """The command that wrote killed_run.tar.xz."""

    commands: tuple[str, ...]
    json_commands: dict[str, str]
    """Commands with --json, and their arguments."""

    json_files: tuple[str, ...]
    """In the folder of a finished run."""

    json_routes: tuple[str, ...]
    """A role and a path to GET."""

    other_routes: tuple[tuple[str, str, str], ...]
    """Role, method and paths below /v1 that would change the job or need arguments."""

    sealed: int = 6
    """The number of batches that the job had sealed when it was killed."""

    plugins: tuple[str, ...] = ()
    """What its plug-in history depends on. `{}` is the working folder."""

    script: str = ""
    """The script that takes the words of `job`, if `torchtitan` does not."""

    def __str__(self):
        return self.commit

    @property
    def configs(self):
        return sorted((self.folder / "configs").glob("*.toml"))

    def pinned(self, name):
        return json.loads((self.folder / f"{name}.json").read_text())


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
    commands=("run", "check", "status", "stop", "report", "chaos", "doctor", "help"),
    json_commands={"status": "run", "report": "run", "report --ledger": "run"},
    json_files=("eval.json",),
    json_routes=(
        *("supervisor /api/status", "supervisor /api/events?after=0", "supervisor /health"),
        *("serving /v1/status", "serving /v1/version?after=0&timeout_s=60"),
        *("rollout /v1/status", "rollout /v1/ledger/status"),
        *("inspector /v1/phases", "inspector /v1/events?last=50"),
    ),
    other_routes=(
        ("serving", "POST", "publish generate check release shutdown profile"),
        ("serving", "POST", "attach detach trainers lend return"),
        ("rollout", "POST", "stop ledger/attach ledger/begin ledger/committed ledger/duty"),
        ("rollout", "POST", "ledger/duty_done ledger/live ledger/refused ledger/exit"),
        ("rollout", "POST", "ledger/unusable"),
        ("rollout", "GET", "ledger/next batches/1"),
        ("inspector", "GET", "stacks"),
    ),
)

SECOND = Release(
    commit="1501a2d",
    folder=Path(__file__).with_name("release_1501a2d"),
    job=(*RUN, *ONE_ENGINE, *NIXL),  # with the files of data_job/
    commands=(*FIRST.commands, "init", "preview", "scale", "export"),
    json_commands={**FIRST.json_commands, "preview": "job.toml --response 01"},
    json_files=(
        *FIRST.json_files,
        *("eval/step-8.json", "export/export.json", "export_best/export.json"),
    ),
    json_routes=(*FIRST.json_routes, "supervisor /api/evaluation", "serving /v1/holders"),
    other_routes=(
        *FIRST.other_routes,
        ("serving", "POST", "reserve scale"),
        ("serving", "GET", "weights"),
        ("rollout", "POST", "ledger/leave ledger/revoked"),
        ("rollout", "GET", "ledger/dead"),
    ),
    plugins=("{}/reward.py:compute_score", "reward:crash_on_one_prompt"),
)

THIRD = Release(
    commit="41bc0ae",
    folder=Path(__file__).with_name("release_41bc0ae"),
    job=SECOND.job,  # with the files of episode_job/
    commands=SECOND.commands,
    json_commands={**SECOND.json_commands, "preview": "job.toml --response 0 --response 1"},
    json_files=(
        *SECOND.json_files,
        *("export_adapter/adapter_config.json", "export_best_adapter/adapter_config.json"),
        *("model_metadata/lora.json", "transcripts.jsonl"),
    ),
    json_routes=(*SECOND.json_routes, "supervisor /api/transcripts"),
    other_routes=(
        *SECOND.other_routes,
        ("serving", "POST", "vacate copy copy/reserve holders holders/lease holders/returned"),
    ),
    sealed=5,
    plugins=("{}/game.py:reward", "{}/game.py:TwoDigits"),
)

FOURTH = Release(
    commit="9a07da2",
    folder=Path(__file__).with_name("release_9a07da2"),
    job=(*RUN, *NIXL),  # with the files of agent_job/
    commands=(*THIRD.commands, "nodes", "rollback"),
    json_commands={
        **THIRD.json_commands,
        "preview": "job.toml --response 0 --response 1 --response 2",
    },
    json_files=(*SECOND.json_files, "transcripts.jsonl", "mirror.json"),
    json_routes=THIRD.json_routes,
    other_routes=THIRD.other_routes,
    sealed=5,
    plugins=("{}/reward.py:reward", "{}/agent.py:play"),
)

FIFTH = Release(
    commit="0e9b90f",
    folder=Path(__file__).with_name("release_0e9b90f"),
    job=NIXL,  # with the files of script_job/
    commands=(*FOURTH.commands, "download", "eval", "samples"),
    json_commands={
        **FIRST.json_commands,
        "preview": "job.toml --data.path rows.jsonl --response 01",
        "samples": "run --all",
        "samples --eval": "run",
    },
    json_files=(*SECOND.json_files, "mirror.json", "responses/step-9.jsonl"),
    json_routes=(*SECOND.json_routes, "supervisor /api/responses"),
    other_routes=(
        *THIRD.other_routes,
        ("rollout", "GET", "ledger/notice"),
        ("rollout", "POST", "ledger/give_up"),
    ),
    sealed=5,
    script="train.py",
)

RELEASES = (FIRST, SECOND, THIRD, FOURTH, FIFTH)
