"""The run folder: where a job's files are, and how roles find one another through it.

Layout (`job.dump_folder` is the run folder itself):

    config.resolved.json   every value and where it came from
    cluster.json           the nodes on which the roles started (config/planning/cluster_plan.py)
    exit.json              why the last job that stopped early did so (journal/exits.py)
    rollback.json          a rollback that is decided but not finished (job/rollback/applying.py)
    events.jsonl           one line per state change (see base/events/log.py)
    metrics.jsonl          one object per committed step
    inputs/job-N/          the code and data that each job started with (job/inputs.py)
    images/                the images of the data, until the run is complete
                           (models/images/packs.py)
    responses/             the text of each step's responses (reports/responses.py)
    journal/               ledger and sealed batches (SQLite, WAL)
    scratch/               the journal of a debug mode, while it runs
    checkpoint/            TorchTitan checkpoints, step-N-<history id>/
    weights/               published policies, newest last
    adapters/              the LoRA adapters of the newest policies
    model/                 the tiny model directory, when the job makes its own
    memory/                settings that were changed for lack of memory
    profiles/              traces of profilers, step_N/ (observability.profile_steps)
    phases/                each rank's phase (see base/liveness/phase_file.py), and learned limits
    stuck/                 processes that SIGKILL has not ended (supervisor/stuck.py)
    plugins/               samples lost to failed calls, and calls that have worked
    roles/<name>.json      address, pid and start time of each role that is up
    join_key.pem           the private key behind the run's ticket (serving/joining/ticket.py)
    chaos.json             faults that were injected on purpose (chaos-command-*: by the command)
    chaos/                 working files of the fault injector
    working_dir/           a copy of the working directory of `ray job submit`
    logs/<name>/attempt_<n>.log
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import socket
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from torchtitan_rl_ft.base.files import write_atomic, write_note, write_once
from torchtitan_rl_ft.base.home import state_home
from torchtitan_rl_ft.base.storage.errors import unless_storage_fails
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.base.storage.polling import is_gone, process_stat

SECRET_ENV = "TORCHTITAN_RL_FT_TOKEN"
RUN_ENV = "TORCHTITAN_RL_FT_RUN"
START_NUMBER_ENV = "TORCHTITAN_RL_FT_ATTEMPT"
REPLICA_ENV = "TORCHTITAN_RL_FT_REPLICA_ID"
STANDBY_ENV = "TORCHTITAN_RL_FT_STANDBY"  # NAME:FORM of a standby trainer
STANDBY_PORT_ENV = "TORCHTITAN_RL_FT_STANDBY_PORT"  # the rendezvous port of its ranks
SAVE_STEPS_ENV = "TORCHTITAN_RL_FT_SAVE_STEPS"  # which a group that keeps failing must save
LIVE_ENV = "TORCHTITAN_RL_FT_LIVE_FOLDER"  # see RunFolder.live
INPUTS_ENV = "TORCHTITAN_RL_FT_INPUTS"  # see job_inputs
CALLER_ENV = "TORCHTITAN_RL_FT_CALLER"  # the script that has started the job
CALLER_ID_ENV = "TORCHTITAN_RL_FT_CALLER_ID"  # differs at each execution of that script
LIGHTHOUSE_ENV = "TORCHFT_LIGHTHOUSE"  # torchft's own


def is_supervised() -> bool:
    """Whether a supervisor has started this process's role."""
    return START_NUMBER_ENV in os.environ


def start_count(env: Mapping[str, str] = os.environ) -> int:
    """How often the role of the process with this environment has been started."""
    return int(env.get(START_NUMBER_ENV, "1"))


def job_inputs() -> Path | None:
    """The kept inputs of the job that this process works for. None in a command or a start check,
    which read the user's own files."""
    folder = os.environ.get(INPUTS_ENV)
    return Path(folder) if folder else None


TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class ProcessId:
    """Identifies a process even if its pid is reused."""

    pid: int
    start_time: float  # seconds since boot, so clock changes do not affect it

    @classmethod
    def of(cls, pid: int) -> ProcessId:
        """Identify the process that has `pid` now. Raises ProcessLookupError."""
        stat = process_stat(pid)
        if not stat:
            raise ProcessLookupError(f"no process {pid}")
        return cls(pid, _start_time(stat))

    @classmethod
    def current(cls) -> ProcessId:
        return cls.of(os.getpid())

    def alive(self) -> bool:
        """True until the last thread of this very process has exited."""
        stat = process_stat(self.pid)
        return not is_gone(stat) and abs(_start_time(stat) - self.start_time) < 0.5 / TICKS_PER_S


def _start_time(stat: list[bytes]) -> float:
    return int(stat[19]) / TICKS_PER_S


@dataclass(frozen=True)
class RoleAddress:
    """The content of `roles/<name>.json`. `url` has no trailing slash."""

    name: str  # "lighthouse", "serving", "rollout", "trainer-0", ...
    url: str
    pid: int
    start_time: float
    attempt: int
    host: str

    def alive(self) -> bool:
        """False only when the role ran on this host and is gone."""
        if self.host != socket.gethostname():
            return True
        return ProcessId(self.pid, self.start_time).alive()


class RunFolder:
    """Paths of one run and the registry of its roles."""

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path).resolve()

    def create(self) -> None:
        """Make the folder, which only its owner can read. One that already holds files keeps its
        mode. Raises OSError."""
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        with contextlib.suppress(OSError):  # a volume of another user, or one without modes
            mode = self.path.stat().st_mode
            if mode & 0o077 and not any(self.path.iterdir()):
                self.path.chmod(mode & 0o7700)

    @property
    def live(self) -> Path:
        """Holds the files that change during a step: events, phases, leases and addresses. It is
        the run folder, except on another node than the supervisor's: there it is a private folder
        (see supervisor/launchers/file_sync.py)."""
        private = os.environ.get(LIVE_ENV)
        return Path(private) if private else self.path

    @property
    def resolved_config(self) -> Path:
        return self.path / "config.resolved.json"

    @property
    def control(self) -> Path:
        """Holds the URL at which the running supervisor takes `torchtitan scale`."""
        return self.path / ".control"

    @property
    def ended(self) -> Path:
        """Tells the supervisor that rollout exits because the run has ended."""
        return self.path / ".ended"

    @property
    def uploading(self) -> Path:
        """Is touched while the job's last upload advances, so that `torchtitan stop` waits."""
        return self.path / ".uploading"

    @property
    def inputs(self) -> Path:
        """Private to the user, and never part of a mirror."""
        return self.path / "inputs"

    def latest_inputs(self) -> Path | None:
        """The inputs of the job that is running, or that ran last."""
        names = (folder.name.removeprefix("job-") for folder in glob(self.inputs, "job-*"))
        numbers = [int(name) for name in names if name.isdecimal()]
        return self.inputs / f"job-{max(numbers)}" if numbers else None

    def inputs_env(self) -> dict[str, str]:
        """Makes a process and its children use the latest inputs."""
        return {INPUTS_ENV: str(self.latest_inputs() or "")}

    @property
    def images(self) -> Path:
        return self.path / "images"

    @property
    def plugins(self) -> Path:
        return self.path / "plugins"

    @property
    def plugin_history(self) -> Path:
        return self.plugins / "history.json"

    @property
    def join_key(self) -> Path:
        """Private to the user, and never part of a mirror."""
        return self.path / "join_key.pem"

    @property
    def rollback(self) -> Path:
        return self.path / "rollback.json"

    @property
    def events(self) -> Path:
        return self.live / "events.jsonl"

    @property
    def metrics(self) -> Path:
        return self.path / "metrics.jsonl"

    @property
    def responses(self) -> Path:
        return self.path / "responses"

    @property
    def transcripts(self) -> Path:
        return self.path / "transcripts.jsonl"

    @property
    def older_transcripts(self) -> Path:
        return self.path / "transcripts.jsonl.1"

    @property
    def latest_evaluation(self) -> Path:
        return self.path / "eval.json"

    def evaluation(self, step: int) -> Path:
        return self.path / "eval" / f"step-{step}.json"

    @property
    def adapters(self) -> Path:
        return self.path / "adapters"

    @property
    def export(self) -> Path:
        return self.path / "export"

    @property
    def export_best(self) -> Path:
        return self.path / "export_best"

    @property
    def journal(self) -> Path:
        return self.path / "journal"

    @property
    def scratch_journal(self) -> Path:
        """The journal of a debug mode. It is removed when the job ends."""
        return self.path / "scratch" / "journal"

    def remove_images(self) -> None:
        """For a complete run. A job that extends it gets them from the data again."""
        with contextlib.suppress(OSError):
            for pack in (packs := self.image_packs()):
                pack.unlink()
            if packs:
                self.images.rmdir()

    def image_packs(self) -> set[Path]:
        """Also partial ones. In the data's own folder, `images/` has the user's files too."""
        return {p for kind in ("data", "dump") for p in glob(self.images, f"{kind}-*.pack*")}

    def remove_scratch(self) -> None:
        shutil.rmtree(self.path / "scratch", ignore_errors=True)

    @property
    def weights(self) -> Path:
        return self.path / "weights"

    @property
    def model(self) -> Path:
        return self.path / "model"

    @property
    def profiles(self) -> Path:
        return self.path / "profiles"

    @property
    def phases(self) -> Path:
        return self.live / "phases"

    def log_file(self, name: str, start_number: int) -> Path:
        return self.path / "logs" / name / f"attempt_{start_number}.log"

    def next_start_number(self, name: str) -> int:
        """The number of the next start of `name`, counted over all run segments by their logs."""
        logs = glob(self.log_file(name, 1).parent, "attempt_*.log")
        numbers = [f.stem.removeprefix("attempt_") for f in logs]
        return max((int(n) for n in numbers if n.isdigit()), default=0) + 1

    def link_log(self, name: str, start_number: int, log: Path) -> None:
        """Make `log` available as the log of start `start_number` of `name`. On a volume without
        links, that log holds only the path of `log`."""
        link = self.log_file(name, start_number)
        link.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):  # a group that was started by hand
            write_note(link, os.path.relpath(log, link.parent))

    # Roles ------------------------------------------------------------------------------

    def register(self, name: str, url: str, start_number: int | None = None) -> RoleAddress:
        """Announce the calling process as role `name`, ready at `url`."""
        me = ProcessId.current()
        if start_number is None:
            start_number = start_count()
        address = RoleAddress(name, url, me.pid, me.start_time, start_number, socket.gethostname())
        self.announce(address)
        return address

    def announce(self, address: RoleAddress) -> None:
        """Register a role, which may be another process."""
        path = self._role_file(address.name)
        write_atomic(path, json.dumps(asdict(address), indent=1).encode())

    def unregister(self, name: str) -> None:
        with unless_storage_fails():  # readers see that its process has ended
            self._role_file(name).unlink(missing_ok=True)

    def role(self, name: str) -> RoleAddress | None:
        """The registered address of `name`, dead or alive. None if it has not registered, or if its
        file is damaged or comes from another version."""
        path = self._role_file(name)
        with contextlib.suppress(FileNotFoundError, ValueError, TypeError), unless_storage_fails():
            return RoleAddress(**json.loads(patiently(path, path.read_bytes)))
        return None

    def role_url(self, name: str) -> str | None:
        """The URL that `name` registered last, if any."""
        address = self.role(name)
        return address.url if address is not None else None

    def roles(self) -> list[RoleAddress]:
        files = glob(self.live / "roles", "*.json")
        found = [self.role(f.stem) for f in files]
        return [r for r in found if r is not None]

    def _role_file(self, name: str) -> Path:
        return self.live / "roles" / f"{name}.json"

    # Secret -----------------------------------------------------------------------------

    def secret(self, create: bool = False) -> str:
        """The run's secret for every HTTP route.

        From the environment, else from a private file *outside* the run folder, so that no
        output file holds it. Raises FileNotFoundError when there is none and `create` is off.
        """
        value = os.environ.get(SECRET_ENV)
        if value:
            return value
        path = self._secret_file()
        if create and not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_once(path, secrets.token_urlsafe(24).encode())  # another role may be first
        try:
            return path.read_text()
        except FileNotFoundError:
            raise FileNotFoundError(
                f"no token for the run in {self.path}: set {SECRET_ENV}, or start the job with "
                "`torchtitan run` on this machine first"
            ) from None

    def forget_secret(self) -> None:
        with unless_storage_fails():
            self._secret_file().unlink(missing_ok=True)

    def set_secret(self, secret: str) -> None:
        """Reuse the secret of an earlier run, and store it for roles that are started by hand."""
        self._secret_file().parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_atomic(self._secret_file(), secret.encode())  # mode 0600

    def _secret_file(self) -> Path:
        name = str(self.path).strip("/").replace("/", "%")
        return state_home() / f"{name[-200:]}.token"
