"""`torchtitan doctor`: checks what works on this machine, and says how to fix the rest. It starts
only two weight servers, for a trial transfer. For a job on Ray it checks the cluster."""

from __future__ import annotations

import contextlib
import json
import os
import platform
import socket
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import psutil

from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import open_files, syscalls
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.host.network import INFINIBAND
from torchtitan_rl_ft.base.host.ports import free_of
from torchtitan_rl_ft.base.host.storage import mount_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.job.preflight import host_check, runner
from torchtitan_rl_ft.job.preflight.findings import FACT, REFUSAL, WARNING, Finding
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Command, Need
from torchtitan_rl_ft.models.platform import versions
from torchtitan_rl_ft.weights.server import ucx
from torchtitan_rl_ft.weights.server.agent import NixlUnavailable, nixl_version
from torchtitan_rl_ft.weights.server.memory import free_bytes
from torchtitan_rl_ft.weights.transports.choice import (
    TransportUnavailable,
    address_problem,
    choose,
    port_problem,
)
from torchtitan_rl_ft.weights.transports.pages import has_huge_pages
from torchtitan_rl_ft.weights.transports.probe import Probe, probe

PACKAGE = "torchtitan_rl_ft"
YAMA = Path("/proc/sys/kernel/yama/ptrace_scope")
NVIDIA_DRIVER = Path("/sys/module/nvidia/version")
IN_MEMORY = frozenset({"tmpfs", "ramfs", "hugetlbfs"})

_NEEDED = ("torch", "torchtitan")


def main(findings: Iterable[Finding], as_json: bool) -> int:
    """Print each finding as it comes. The exit code is FAILED if one is a fault."""
    found = []
    for finding in findings:
        found.append(finding)
        if not as_json:
            print(finding.line(), flush=True)
    good = not any(f.refuses for f in found)
    if as_json:
        print(json.dumps({"ok": good, "findings": [f.to_json() for f in found]}, indent=1))
    return ExitCode.DONE if good else ExitCode.FAILED


def examine(resolved: Resolved) -> Iterator[Finding]:
    """Raises ConfigError before the first finding if the job is too invalid to be examined."""
    start = Start(resolved, Command.DOCTOR)
    checks = runner.selected(start)
    early = ("GPU models", "layout")  # their refusals are faults of this machine
    later = (check for check in checks if check.name not in early)
    of_machine = [check for check in later if check.here or check.needs is not Need.JOB]
    of_job = [
        f for check in checks if check not in of_machine for f in runner.findings(start, check)
    ]
    invalid = [f.text for f in of_job if f.refuses and f.name not in early]
    if invalid:
        raise ConfigError(dict.fromkeys(invalid))
    start.failed &= {"GPU models"}
    resolved, weights = start.job, start.job.sections.weights
    yield system()
    yield from kernel()
    yield from libraries()
    yield devices()
    yield from of_job
    yield files(resolved)
    for check in of_machine:
        yield from runner.findings(start, check)
    if JobPlan.of(resolved.sections).on_cluster:  # weights do not travel on this host
        return
    tried = probe(weights) if weights.uses_nixl else None
    yield from transports(resolved, tried)
    yield address(weights)
    yield memory(weights)
    yield pages(weights)
    if tried is not None:
        yield network(weights)
        yield ports(weights)
        yield copies_between_processes(weights, tried)


# Parts ------------------------------------------------------------------------------------------


def system() -> Finding:
    cores, memory_gb = len(psutil.Process().cpu_affinity()), psutil.virtual_memory().total / 1e9
    return Finding(
        "system",
        WARNING,
        f"{PACKAGE} {__version__}, Python {platform.python_version()}, "
        f"{platform.system()} {platform.release()} on {platform.machine()}, {cores} cores, "
        f"{memory_gb:.0f} GB",
    )


def kernel() -> Iterator[Finding]:
    """Sandboxes report a recent version of Linux without having all its calls."""
    try:
        os.close(syscalls.pidfd_open(os.getpid()))
    except OSError as e:
        yield Finding(
            "kernel",
            REFUSAL,
            f"pidfd_open fails ({e.strerror}), so a job cannot wait for its processes",
            "use Linux 5.3 or newer, and a container runtime that offers this call",
        )


def devices() -> Finding:
    kinds = Counter((gpu.name, gpu.memory_bytes) for gpu in visible_gpus())
    if not kinds:
        return Finding("devices", WARNING, "no accelerator: engines on the CPU")
    parts = [
        f"{count} x {name or 'GPU'}" + (f" ({size / 2**30:.0f} GiB)" if size else "")
        for (name, size), count in kinds.items()
    ]
    with contextlib.suppress(OSError):
        parts.append(f"driver {NVIDIA_DRIVER.read_text().strip()}")
    return Finding("devices", WARNING, ", ".join(parts))


def files(resolved: Resolved) -> Finding:
    warning = host_check.open_files_warning(resolved)
    if warning:
        return Finding("open files", WARNING, warning)
    return Finding("open files", FACT, f"up to {open_files.raise_limit():,} for each process")


def libraries() -> Iterator[Finding]:
    """Compare the installed versions with the tested ones."""
    for name in versions.Tested._fields:
        yield _library(name, versions.installed(name))


def _library(name: str, version: str | None) -> Finding:
    if version is None:
        fault = REFUSAL if name in _NEEDED else WARNING
        return Finding(name, fault, "not installed", _install(name))
    if name == "sglang":  # only a note, because many run a source build of it
        warning = versions.engine_warning(version, versions.installed("torch"))
        return Finding(name, WARNING, warning) if warning else Finding(name, FACT, version)
    if versions.is_tested(name, version):
        return Finding(name, FACT, version)
    needed = versions.tested(name)
    command = f"pip install {name}=={needed}"
    return Finding(name, REFUSAL, version, f"this package needs {needed}: {command}")


def _install(name: str) -> str:
    return "pip install " + (PACKAGE if name in _NEEDED else f"'{PACKAGE}[{name}]'")


def transports(resolved: Resolved, tried: Probe | None) -> Iterator[Finding]:
    """`tried` is None if the job does not use NIXL."""
    yield Finding("disk", FACT, "works where trainers and engines share a file system")
    if tried is not None:
        yield _nixl(resolved, tried)
    yield _chosen(resolved, tried)


def _nixl(resolved: Resolved, tried: Probe) -> Finding:
    try:
        installed = f"{nixl_version()}, UCX {tried.ucx or 'unknown'}"
    except NixlUnavailable:
        installed = "not installed"
    sections = resolved.sections
    needed = sections.rollout.weight_transport == "memory" and sections.weights.holders > 1
    if tried.problem is None:
        text = f"{installed}: a transfer between two weight servers worked ({tried.seconds:.1f} s)"
        return Finding("nixl", FACT, text)
    return Finding(
        "nixl", REFUSAL if needed else WARNING, f"{installed}: not usable", tried.problem
    )


def _chosen(resolved: Resolved, tried: Probe | None) -> Finding:
    where = resolved.where("rollout.weight_transport")
    try:
        choice = choose(resolved, tried)
    except TransportUnavailable as e:
        return Finding("transport", REFUSAL, where, str(e))
    reason = "see nixl" if tried and choice.reason == tried.problem else choice.reason
    return Finding("transport", FACT, f"{where} is {choice.transport}: {reason}")


def address(weights: WeightsSection) -> Finding:
    host = weights.host
    problem = address_problem(host)
    if problem is not None:
        return Finding("address", REFUSAL, problem, "set weights.host")
    told = f"weight servers listen at {host} (weights.host)"
    if socket.gethostbyname(host).startswith("127."):
        return Finding("address", FACT, told)
    return Finding("address", WARNING, f"{told}; other hosts can reach them with the run's token")


def network(weights: WeightsSection) -> Finding:
    there = psutil.net_if_stats()
    infiniband = sorted(p.name for p in INFINIBAND.iterdir()) if INFINIBAND.is_dir() else []
    listed = f"this machine has {', '.join([*sorted(there), *infiniband])}"
    pinned = weights.ucx_devices
    if pinned == "all":
        mend = "UCX has no authentication: pin weights.ucx_devices to a private network"
        return Finding("network", WARNING, f"not pinned, {listed}", mend)
    try:
        pinned = ",".join(ucx.devices(weights))
    except OSError as e:  # a cluster's head needs none, and the nodes have their own check
        return Finding("network", WARNING, str(e))
    names = {name.partition(":")[0] for name in pinned.split(",")}
    absent = sorted(names - {*there, *infiniband})
    if absent:
        mend = "set weights.ucx_devices"
        return Finding("network", REFUSAL, f"there is no {', '.join(absent)}, {listed}", mend)
    return Finding("network", FACT, f"pinned to {pinned} (weights.ucx_devices), {listed}")


def ports(weights: WeightsSection) -> Finding:
    text = weights.ucx_port_range
    if not text:
        mend = "set weights.ucx_port_range if there is a firewall between the nodes"
        return Finding("ports", WARNING, "not pinned", mend)
    problem = port_problem(weights)
    if problem is not None:
        return Finding("ports", REFUSAL, problem)
    free = free_of(weights.ucx_ports)
    return Finding("ports", FACT, f"pinned to {text} (weights.ucx_port_range), {free} of them free")


def memory(weights: WeightsSection) -> Finding:
    folder = Path(weights.memory_folder)
    if not folder.is_dir():
        return Finding("memory", REFUSAL, f"there is no {folder}", "set weights.memory_folder")
    kind, size = mount_of(folder).type or "unknown", psutil.disk_usage(str(folder)).total
    free = free_bytes(folder)
    told = f"{folder} ({kind}): {free / 1e9:.1f} of {size / 1e9:.1f} GB free"
    if kind not in IN_MEMORY:
        mend = "this is not a memory file system; set weights.memory_folder to a tmpfs"
        return Finding("memory", WARNING, told, mend)
    return Finding("memory", FACT, told)


def pages(weights: WeightsSection) -> Finding:
    folder = Path(weights.memory_folder)
    if not folder.is_dir() or (mount := mount_of(folder)).type != "tmpfs":
        return Finding("pages", WARNING, f"{folder} is not a tmpfs")
    if has_huge_pages(mount):
        return Finding("pages", FACT, f"{folder} has huge pages")
    return Finding(
        "pages",
        WARNING,
        f"{folder} has small pages: copies between processes are slower than with huge pages",
        "as root: mkdir -p /mnt/weights && mount -t tmpfs -o huge=within_size,mode=1777 tmpfs "
        '/mnt/weights, and weights.memory_folder = "/mnt/weights"',
    )


def copies_between_processes(weights: WeightsSection, tried: Probe) -> Finding:
    """On one host UCX copies with process_vm_writev (CMA), which needs the permission to trace the
    other process (ptrace(2), PTRACE_MODE_ATTACH_REALCREDS)."""
    try:
        scope = int(YAMA.read_text())
    except (OSError, ValueError):
        scope = 0
    told = "Yama does not restrict them" if scope == 0 else f"{YAMA} is {scope}"
    if scope == 0:
        return Finding("ptrace", FACT, f"copies between processes are allowed: {told}")
    if tried.problem is None:
        return Finding("ptrace", WARNING, f"{told}, but the trial transfer worked")
    return Finding(
        "ptrace",
        WARNING,
        f"{told}: copies between processes of one host may be refused",
        f'sysctl kernel.yama.ptrace_scope=0, or weights.ucx_tls = "tcp" (is {weights.ucx_tls!r})',
    )
