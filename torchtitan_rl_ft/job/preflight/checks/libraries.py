"""Compares the libraries of a job, and those of its engines, with the tested versions.

An untested version gets only a warning, because it may be a source build that works. The command
line refuses another TorchTitan before any check runs.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from torchtitan_rl_ft.base.host.brief_command import run_briefly
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.loading.automatic import on_gpus
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, refusal, warning
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.models.platform import fla_package, versions
from torchtitan_rl_ft.models.size import read_dimensions

PROBE_TIMEOUT_S = 10.0
SERVER_TIMEOUT_S = 2.0
SERVER_THREADS = 32

_PROBE = """
import json
from importlib import metadata
names = "sglang", "torch"
print("versions:", json.dumps({n: d.version for n in names for d in
    list(metadata.distributions(name=n))[:1]}))
"""
_PROBE_ANSWER = re.compile(r"^versions: (\{.*\})\s*$", re.MULTILINE)


def installed(start: Start) -> Iterator[Finding]:
    """Check the libraries of this interpreter, as far as the job uses them."""
    sections = start.job.sections
    torch = versions.installed("torch")
    texts = [versions.untested("torch", torch)]
    if sections.fault_tolerance.enable:
        texts.append(versions.untested("torchft", versions.installed("torchft")))
    if start.plan.count("engine") and not sections.rollout.engine_python:
        # An untested torch has its own warning already.
        engine_torch = None if texts[0] else torch
        texts.append(versions.engine_warning(versions.installed("sglang"), engine_torch))
    return (warning(text) for text in texts if text)


def engine_python(start: Start) -> Iterator[Finding]:
    """Ask `rollout.engine_python` for its SGLang and torch.

    A wrapper script may be slow, or may not pass `-c` on. So `run` and `check --quick` do not ask
    a script, and a missing answer is no fault. The engine also warns in its own log.
    """
    python = start.job.sections.rollout.engine_python
    if not (python and start.plan.count("engine")):
        return
    program = shutil.which(python)
    if program is None:  # a rule on the keys reports that
        return
    if (start.is_real or start.quick) and not _is_binary(program):
        return
    where = start.job.where("rollout.engine_python")
    found = _ask_interpreter(program) or {}
    text = versions.engine_warning(found.get("sglang"), found.get("torch"))
    if text:
        yield warning(f"{text}: {where}")
    elif start.command is Command.DOCTOR and "sglang" in found:
        yield fact(f"sglang {found['sglang']}: {where}")
    elif start.command is Command.DOCTOR:
        yield warning(f"it reports no version of sglang: {where}")


def _is_binary(program: str) -> bool:
    """Whether a program is an executable itself, and not a wrapper script."""
    try:
        with open(program, "rb") as file:
            return file.read(4) == b"\x7fELF"
    except OSError:
        return False


def _ask_interpreter(program: str) -> dict[str, str] | None:
    """Return the versions that `program` has, by library. Return None if it does not answer."""
    try:
        output = run_briefly([program, "-c", _PROBE], PROBE_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return None
    answer = _PROBE_ANSWER.search(output)
    return json.loads(answer[1]) if answer else None


def external_engines(start: Start) -> Iterator[Finding]:
    """Ask each server in `rollout.external_urls` for its SGLang.

    `run` does not wait for this: serving finds the same when a server first answers.
    """
    urls = start.job.sections.rollout.external_urls
    if not urls:
        return
    from torchtitan_rl_ft.serving.engines.external import (  # slow to import
        server_warnings,
        unfit_settings,
    )

    with ThreadPoolExecutor(SERVER_THREADS) as threads:
        answers = list(threads.map(_ask_server, urls))
    for url, info in zip(urls, answers, strict=True):
        problem = unfit_settings(info, start.job.sections.rollout) if info else None
        if problem:
            yield refusal(f"{url} (rollout.external_urls) {problem}")
            continue
        texts = server_warnings(url, info) if info is not None else []
        yield from map(warning, texts)
        if start.command is not Command.DOCTOR or texts:
            continue
        if info is not None and "version" in info:
            yield fact(f"sglang {info['version']}: {url}")
        else:  # a job waits for a server that starts later
            yield warning(f"{url} reports no version of sglang")


def _ask_server(url: str) -> dict[str, Any] | None:
    """Return the answer of the server's `/server_info`, or None if it gives no such answer."""
    import httpx

    from torchtitan_rl_ft.serving.engines.external import EXTERNAL_API_KEY_ENV, external_key

    key = external_key(EXTERNAL_API_KEY_ENV)
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    try:
        answer = httpx.get(
            url.rstrip("/") + "/server_info",
            headers=headers,
            timeout=SERVER_TIMEOUT_S,
            trust_env=False,
        )
        info = answer.raise_for_status().json()
    except (httpx.HTTPError, httpx.InvalidURL, ValueError):
        return None
    return info if isinstance(info, dict) else None


def kernels(start: Start) -> Iterator[Finding]:
    """Warn if trainers on GPUs lack the fast kernels of their model's recurrent layers.

    `doctor` warns for any model. Ray's nodes have the same packages as this host.
    """
    job = start.job
    if fla_package.installed() or not (on_gpus(job.values) and JobPlan.of(job.sections).trains):
        return
    model = start.size or read_dimensions(model_folder(job))
    if start.command is Command.DOCTOR or (model and model.recurrence.layers):
        yield warning(
            "flash-linear-attention's kernels are not installed, so Qwen3.5 trains at about half "
            f"its speed on GPUs: pip install {fla_package.NAME}=={fla_package.VERSION}"
        )
