"""Writes release/. Run it with a checkout of the release, never with later code:

PYTHONPATH=RELEASE_CHECKOUT:tests python -P -m compat.record [run] [interface] [outputs]
"""

import json
import re
import shutil
import socket
import sys
import tarfile
import tempfile
from pathlib import Path

from . import surface
from .harness import JOB, PLACEHOLDERS, RELEASE, Workspace, edit_journal, relocate
from .resumed_job import resume

# Fields of a live job whose presence depends on timing, or whose names are messages.
VOLATILE = re.compile(
    r"\.(metrics|faults|dropped|data|head|longest_s|lost_s|recoveries\[\])\.|^\.phase_s\."
    r"|events\[\]\.(cause|new|old|phase|step|version)|time/(attach|starting|heal)"
)
# In the other documents of a live job a value may be null for a moment, so only names are pinned.
TYPED = ("metrics.jsonl", "eval.json", "serving /v1/generate")


def record_run(workspace):
    """Kill a job that has a checkpoint, a commit after it and an untrained batch."""
    shutil.copy(RELEASE / "configs/rl_ft_debug.toml", workspace.path / "job.toml")
    workspace.start(*JOB)
    workspace.wait_for((workspace.run / "rollouts/6.safetensors").exists)
    workspace.job.kill()
    workspace.job.wait()
    workspace.wait_for_session("kept")
    with tempfile.TemporaryDirectory() as folder:
        archive(workspace, Path(folder))


def archive(workspace, copy):
    """Store the run and its session without logs, scratch files, paths or the host name."""
    local = shutil.ignore_patterns("logs", "phases", "serving", "*.lock", "*.log", "token")
    shutil.copytree(workspace.run, copy / "run", ignore=local)
    shutil.copytree(workspace.sessions / "released", copy / "session", ignore=local)
    shutil.copy(workspace.path / "job.toml", copy)
    relocate(copy, (str(workspace.path), socket.gethostname()), PLACEHOLDERS)
    edit_journal(copy, "VACUUM")
    with tarfile.open(RELEASE / "killed_run.tar.xz", "w:xz") as tar:
        tar.add(copy, ".", filter=without_owner)


def without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def record_interface(workspace):
    store("flags", {command: surface.flags(workspace, command) for command in surface.COMMANDS})
    sections = re.findall(r"^\[(\w+)\]", workspace.output("help"), re.M)
    store("keys", {k: v for s in sections for k, v in surface.keys(workspace, s).items()})
    base, *_ = jobs = [surface.values(workspace, RELEASE / "configs" / c) for c in surface.CONFIGS]
    store("values", {key: [job[key] for job in jobs] for key in base})
    # The names are those of the release's documentation; only their signatures are recorded.
    store("python", {name: surface.parameters(name) for name in surface.pinned("python")})


def record_outputs(workspace):
    workspace.restore()
    stored = surface.documents(workspace)
    store_fields("stored_fields", {title: surface.fields(d) for title, d in stored.items()})
    job = resume(workspace)
    store_fields("live_fields", {t: stable(t, surface.fields(d)) for t, d in job.documents.items()})
    occasional = re.compile("time_(publish|checkpoint|attach|starting|heal)")
    store("prometheus", {k: v for k, v in job.prometheus.items() if not occasional.search(k)})


def stable(title, paths):
    return {p for p in paths if not VOLATILE.search(p) and (title in TYPED or ":" not in p)}


def store_fields(name, documents):
    pins = {title: surface.leaves(paths) for title, paths in documents.items()}
    (RELEASE / f"{name}.json").write_text(json.dumps(pins, indent=1) + "\n")


def store(name, table):
    rows = ",\n".join(f" {json.dumps(key)}: {json.dumps(value)}" for key, value in table.items())
    (RELEASE / f"{name}.json").write_text(f"{{\n{rows}\n}}\n")


if __name__ == "__main__":
    parts = {"run": record_run, "interface": record_interface, "outputs": record_outputs}
    for part in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as folder, Workspace(Path(folder)) as workspace:
            parts[part](workspace)
