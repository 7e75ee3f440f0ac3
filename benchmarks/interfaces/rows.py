"""What is timed, and against which baseline.

Every program runs in the folder of `inputs.py`. In its arguments, `{rows}` and the like stand for
the input's counts, and `{new}` for a path that does not exist yet.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from enum import Enum, auto


class Stage(Enum):
    """When a program can run."""

    FIRST = auto()
    FINISHED = auto()  # `run/` and `mirror/` hold a complete run
    LIVE = auto()  # a job has resumed that run, and waits for its rewards


@dataclass(frozen=True)
class Program:
    name: str
    arguments: tuple[str, ...]
    """Of the interpreter."""

    repeats: bool = True
    """False if it is slow, or changes its input."""

    until: str = ""
    """Send it SIGTERM when it has printed this."""


@dataclass(frozen=True)
class Row:
    program: Program
    baseline: Program
    stage: Stage
    grows: str = ""
    """The count of the input on which its work depends."""


def command(words: str, name: str = "", *, repeats: bool = True, until: str = "") -> Program:
    """Without a name, it is called by its command and the option that follows."""
    first, *rest = shlex.split(words)
    name = name or f"`{' '.join([first, *(word for word in rest[:1] if word.startswith('--'))])}`"
    return Program(name, ("-m", "torchtitan_rl_ft", first, *rest), repeats, until)


def python(name: str, source: str, *, repeats: bool = True) -> Program:
    return Program(name, ("-c", source), repeats)


def api(call: str, *, repeats: bool = False) -> Program:
    """A script that passes its rows and its reward as objects."""
    source = f"""import json, task, torchtitan_rl_ft as rl
job = dict(data=dict(path=list(map(json.loads, open("rows.jsonl")))), rl=dict(reward=task.reward))
job |= dict(job=dict(dump_folder="{{new}}"), checkpoint=dict(mirror="{{new}}-mirror"))
assert rl.{call}"""
    return python(f"Python's `{call.partition('(')[0]}`", source, repeats=repeats)


def copy(name: str, folder: str) -> Program:
    return python(name, f"{_SCRIPT}; import shutil; shutil.copytree('{folder}', '{{new}}')")


def parse(name: str, *patterns: str) -> Program:
    files = f"(f for pattern in {patterns} for f in pathlib.Path().glob(pattern))"
    return python(name, f"{_SCRIPT}\nfor f in {files}: list(map(json.loads, f.open()))")


_SCRIPT = "import argparse, json, pathlib, tomllib"
_TRAINER = "import torchft, torchtitan.train"
_ENGINE = """import os
from torchtitan_rl_ft.models.platform.sglang_cpu import ENVIRONMENT, begin_imports
os.environ.update(ENVIRONMENT); begin_imports(); import sglang.srt.entrypoints.http_server"""

SCRIPT = python("a script that imports argparse, json, pathlib and tomllib", _SCRIPT)
CLIENT = python("that script with asyncio and urllib", f"{_SCRIPT}, asyncio, urllib.request")
TORCH = python("importing torch", "import torch", repeats=False)
TRAINER = python("importing TorchTitan", _TRAINER, repeats=False)
ENGINE = python("importing SGLang", _ENGINE, repeats=False)
LOGS = parse("parsing the events and metrics", "run/events.jsonl", "run/metrics.jsonl")
BOTH_LOGS = parse("parsing both runs' logs", "run*/events.jsonl", "run*/metrics.jsonl")
RESPONSES = parse("parsing the responses", "run/responses/*.jsonl")
JOURNAL = python(
    "dumping the journal with sqlite3",
    f"{_SCRIPT}, sqlite3; list(sqlite3.connect('run/journal/journal.sqlite').iterdump())",
)
DATASET = python(
    "`load_dataset`",
    "import datasets; datasets.load_dataset('json', data_files='rows.jsonl', cache_dir='{new}')",
    repeats=False,
)
CONVERSION = python(
    "torch's `dcp_to_torch_save`",
    """import glob; from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
dcp_to_torch_save(glob.glob("run/checkpoint/step-{steps}-*")[0], "{new}")""",
    repeats=False,
)
PROGRAMS = python(
    "a subprocess for each program",
    """import subprocess, sys
for _ in range({programs}):
    subprocess.run([sys.executable, "-c", "def f(x): return x\\nassert f(1) == 1"], check=True)""",
    repeats=False,
)
CODE = python(
    "the reward `code`",
    """from benchmarks.sandbox_speed import TASKS
assert all(TASKS["function"]["sandbox"]() for _ in range({programs}))""",
    repeats=False,
)
RUN = command("run job.toml", repeats=False)
EVAL = command("eval job.toml --prompts {prompts}", repeats=False)
PREVIEW = command("preview job.toml --response 1", repeats=False)
ONE_SET = command("preview one.toml", "`preview` of one set with all their rows", repeats=False)
MIXTURE = command("preview twenty.toml", "`preview` of a mixture of 20 sets", repeats=False)
MIGRATION = command("rollback old/run --to-step 4 --yes", "migrating a run of 0.1.0", repeats=False)
JOIN = command("join {ticket} --folder {new}", repeats=False, until="generates for the job")
FIRST, FINISHED, LIVE = Stage

ROWS = (
    Row(python("importing the package", "import torchtitan_rl_ft"), SCRIPT, FIRST),
    Row(python("importing `run`", "from torchtitan_rl_ft import run"), SCRIPT, FIRST),
    Row(command("--help"), SCRIPT, FIRST),
    Row(command("--version"), SCRIPT, FIRST),
    Row(command("help rl"), SCRIPT, FIRST),
    Row(command("init {new}"), SCRIPT, FIRST),
    Row(command("doctor", repeats=False), TORCH, FIRST),
    Row(command("check --quick job.toml"), CLIENT, FIRST),
    Row(command("check job.toml", repeats=False), TRAINER, FIRST, "rows"),
    Row(PREVIEW, DATASET, FIRST, "rows"),
    Row(api("preview('job.toml', job, response='1')"), PREVIEW, FIRST, "rows"),
    Row(MIXTURE, ONE_SET, FIRST, "rows"),
    Row(CODE, PROGRAMS, FIRST, "programs"),
    Row(MIGRATION, copy("copying that run", "old/run"), FIRST, "batches"),
    Row(EVAL, ENGINE, FIRST, "prompts"),
    Row(api("evaluate('job.toml', job, prompts={prompts})"), EVAL, FIRST, "prompts"),
    Row(RUN, ENGINE, FIRST, "steps"),
    Row(api("run('job.toml', job).ok"), RUN, FIRST, "steps"),
    Row(command("report run"), LOGS, FINISHED, "steps"),
    Row(command("report run run2", "`report` of two runs"), BOTH_LOGS, FINISHED, "steps"),
    Row(command("report --html {new} run"), LOGS, FINISHED, "steps"),
    Row(command("report --trace {new} run"), LOGS, FINISHED, "steps"),
    Row(command("report --ledger run"), JOURNAL, FINISHED, "steps"),
    Row(command("samples run"), SCRIPT, FINISHED, "steps"),
    Row(command("samples --search 1 run"), RESPONSES, FINISHED, "steps"),
    Row(command("nodes run"), SCRIPT, FINISHED),
    Row(command("export run {new}", repeats=False), CONVERSION, FINISHED, "layers"),
    Row(
        command("rollback run --to-step {steps} --into {new} --yes"),
        copy("copying the run", "run"),
        FINISHED,
        "steps",
    ),
    Row(command("download mirror {new}"), copy("copying the mirror", "mirror"), FINISHED, "steps"),
    Row(command("status run"), LOGS, LIVE, "steps"),
    Row(command("ticket run"), CLIENT, LIVE),
    Row(command("scale run --engines 1"), CLIENT, LIVE),
    Row(JOIN, ENGINE, LIVE, "layers"),
    Row(command("chaos run 'stop rollout for 0.1 s'"), CLIENT, LIVE, "steps"),
    Row(command("stop run", repeats=False), CLIENT, LIVE),
)
