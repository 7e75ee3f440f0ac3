"""The transport of a job on this machine: NIXL is tried before anything is started."""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path

import pytest

from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import Resolved, resolve, resolve_overrides
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.job import run_lock, transport
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.job.preflight.startup import admit
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.weights.server.leftovers import user_memory
from torchtitan_rl_ft.weights.server.store import Store
from torchtitan_rl_ft.weights.transports.choice import choose
from torchtitan_rl_ft.weights.transports.probe import probe

pytestmark = pytest.mark.extended

NIXL = pytest.importorskip("nixl_cu13", reason="weights over UCX need the extra ucx")


@pytest.fixture(autouse=True)
def private_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def job(tmp_path: Path, **values: object) -> Resolved:
    given = {"job.dump_folder": str(tmp_path / "run")}
    given |= {k.replace("__", "."): v for k, v in values.items()}
    return resolve_overrides([Override(k, v) for k, v in given.items()])


def test_a_transfer_between_two_servers_works() -> None:
    found = probe(WeightsSection(ucx_devices="lo"))
    assert found.problem is None
    assert found.ucx


def test_ports_that_are_all_taken_are_one_clear_error() -> None:
    with socket.socket() as s:
        s.bind(("0.0.0.0", 0))
        s.listen()
        port = s.getsockname()[1]
        taken = f"{port}-{port}"
        problem = probe(
            WeightsSection(ucx_devices="lo", ucx_port_range=taken, ucx_tls="tcp")
        ).problem
    assert problem is not None
    assert f"all ports of weights.ucx_port_range = {taken!r} are taken" in problem
    assert "\n" not in problem


def test_auto_is_memory_here_and_disk_where_it_cannot_be(tmp_path: Path) -> None:
    resolved = job(tmp_path, weights__holders=2, weights__ucx_devices="lo")
    decided, choice = transport.decide(resolved, Session(resolved))
    assert decided.sections.rollout.weight_transport == choice.transport == "memory"
    assert any("NIXL works here" in note for note in decided.notes)
    assert Session(decided).folder.id == Session(resolved).folder.id, "the same session"

    resolved = job(tmp_path, weights__memory_folder=str(tmp_path / "none"))
    decided, choice = transport.decide(resolved, Session(resolved))
    assert decided.sections.rollout.weight_transport == "disk"
    assert "there is no" in choice.reason and "weights.memory_folder" in choice.reason


def test_memory_that_cannot_be_used_is_an_error(tmp_path: Path) -> None:
    resolved = job(
        tmp_path,
        rollout__weight_transport="memory",
        weights__memory_folder=str(tmp_path / "none"),
    )
    with pytest.raises(ConfigError, match=r"weight_transport = 'memory' .*there is no"):
        transport.decide(resolved, Session(resolved))


def test_a_session_that_goes_on_keeps_its_transport(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def untried(*_: object) -> None:
        raise AssertionError("nothing is to be tried")

    monkeypatch.setattr(transport, "choose", untried)
    auto, strict = job(tmp_path), job(tmp_path, rollout__weight_transport="memory")
    disk = job(tmp_path, rollout__weight_transport="disk")
    for in_use in ("disk", "memory"):
        monkeypatch.setattr(Session, "transport_in_use", lambda _, found=in_use: found)
        decided, choice = transport.decide(auto, Session(auto))
        assert decided.get(transport.KEY) == choice.transport == in_use
        assert "kept session" in choice.reason
    assert transport.decide(strict, Session(strict))[1].transport == "memory", "no room is needed"
    monkeypatch.setattr(Session, "transport_in_use", lambda _: "disk")
    with pytest.raises(ConfigError, match=r"weight_transport = 'memory'.* has no weight servers"):
        transport.decide(strict, Session(strict))
    monkeypatch.setattr(transport, "choose", choose)
    monkeypatch.setattr(Session, "transport_in_use", lambda _: "memory")
    assert transport.decide(disk, Session(disk))[1].transport == "disk", "it takes folders too"


def test_what_a_killed_run_left_in_memory_keeps_none_from_the_next(tmp_path: Path) -> None:
    memory = tmp_path / "memory"
    memory.mkdir()
    dead = ProcessId(pid=ProcessId.current().pid, start_time=1.0)
    used, left = (user_memory(str(memory)) / name / "relay-0" for name in ("used", "left"))
    for folder, owner in ((used, ProcessId.current()), (left, dead)):
        os.close(Store(folder, tmp_path, owner)._lock_fd)  # as the death of its process does
    keys = ["--job.dump_folder", str(tmp_path / "run"), "--weights.memory_folder", str(memory)]
    resolved = resolve(["--job.config_file", "rl_ft_debug.toml", *keys])
    transport.decide(resolved, Session(resolved))
    assert left.exists(), "`check` removes nothing"
    with run_lock.exclusive(resolved.run_folder, wait=False), contextlib.ExitStack() as stack:
        admit(Start(resolved, Command.RUN), stack)
    assert (used.exists(), left.exists()) == (True, False)
