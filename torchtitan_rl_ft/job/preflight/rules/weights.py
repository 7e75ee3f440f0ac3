"""Checks `rollout.weight_transport` and `[weights]`. Whether NIXL works on this machine is tested
when a job starts (weights/transports/) and by `torchtitan doctor`."""

from __future__ import annotations

import re
from collections.abc import Iterator

from torchtitan_rl_ft.base.host.ports import LAST_PORT
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

NIXL_MODULES = ("nixl_cu13", "nixl_cu12")
TRANSPORT = "rollout.weight_transport"

_PORTS = re.compile(r"(\d+)-(\d+)")
_NAMES = re.compile(r"[A-Za-z0-9_.:@-]+(,[A-Za-z0-9_.:@-]+)*")


def transport(job: CheckedJob) -> Iterator[Finding]:
    """Refuse a transport that the job's engines or its installed libraries cannot use."""
    rollout = job.resolved.sections.rollout
    if job.plan.on_cluster:
        yield from _on_cluster(job)
        return
    if rollout.weight_transport != "memory":
        return
    weights = job.resolved.sections.weights
    needs_nixl = weights.holders > 1 and weights.uses_nixl
    if needs_nixl and not any(job.machine.has_module(m) for m in NIXL_MODULES):
        yield job.broken(
            "several weight servers with UCX devices need NIXL, which is not installed: "
            "pip install 'torchtitan_rl_ft[ucx]', or remove ucx_devices",
            TRANSPORT,
            "weights.ucx_devices",
            "weights.holders",
        )
    if rollout.external_urls:
        yield job.broken(
            "external engines can only load from a shared file system: use auto or disk",
            TRANSPORT,
            "rollout.external_urls",
        )


def _on_cluster(job: CheckedJob) -> Iterator[Finding]:
    """Refuse what weight servers cannot do on a cluster, where each node has exactly one."""
    rollout, weights = job.resolved.sections.rollout, job.resolved.sections.weights
    if rollout.weight_transport == "disk":
        return
    if rollout.external_urls:
        yield job.broken(
            "external engines can only load from a shared file system, which a cluster does not "
            "fall back to: use disk",
            TRANSPORT,
            "rollout.external_urls",
        )
    for key in ("holders", "host"):
        if getattr(weights, key) != getattr(WeightsSection(), key):
            yield job.broken(
                f"on a cluster each node has one weight server, at its own address: remove {key}",
                f"weights.{key}",
                "cluster.launcher",
            )


def holders(job: CheckedJob) -> Iterator[Finding]:
    section = job.resolved.sections.weights
    yield from job.positive("weights", "holders", "piece_mb", "stall_timeout_s", "fetch_timeout_s")
    if section.stall_timeout_s >= section.fetch_timeout_s > 0:
        yield job.broken(
            "stall_timeout_s must be below fetch_timeout_s, or no other server is tried in time",
            "weights.stall_timeout_s",
            "weights.fetch_timeout_s",
        )
    if not section.host or ":" in section.host or section.host == "0.0.0.0":
        yield job.broken(
            "host must be a name or an IPv4 address at which other processes can reach it",
            "weights.host",
        )
    if not section.memory_folder.startswith("/"):
        yield job.broken("memory_folder must be an absolute path", "weights.memory_folder")
    if section.ucx_devices and not _NAMES.fullmatch(section.ucx_devices):
        yield job.broken(
            'ucx_devices names devices, like "lo" or "eth0,mlx5_0:1", or is "rdma" or "all"',
            "weights.ucx_devices",
        )
    if section.ucx_devices == "rdma" and section.tls_excludes_rdma:
        yield job.broken(
            "ucx_tls allows no transport that runs on an RDMA port: unset it, or remove "
            "ucx_devices to send weights by TCP",
            "weights.ucx_devices",
            "weights.ucx_tls",
        )
    if section.ucx_tls and not _NAMES.fullmatch(section.ucx_tls.removeprefix("^")):
        yield job.broken('ucx_tls names transports, like "tcp" or "tcp,cma"', "weights.ucx_tls")
    if section.ucx_port_range and not _is_port_range(section.ucx_port_range):
        yield job.broken(
            f"ucx_port_range is FIRST-LAST, ports from 1 to {LAST_PORT}, or empty",
            "weights.ucx_port_range",
        )


def _is_port_range(text: str) -> bool:
    found = _PORTS.fullmatch(text)
    return found is not None and 1 <= int(found[1]) <= int(found[2]) <= LAST_PORT
