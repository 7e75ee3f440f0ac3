"""The transport of a job is chosen once, with a reason."""

import os
import socket
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from start_rules import said_by

from torchtitan_rl_ft.base.host.ports import free_of, free_port
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import Resolved, resolve, resolve_overrides
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.job.preflight.rules import weights as rules
from torchtitan_rl_ft.job.preflight.rules.job import Machine
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.manifest import stored_parameters
from torchtitan_rl_ft.weights.server import launch
from torchtitan_rl_ft.weights.server.leftovers import user_memory
from torchtitan_rl_ft.weights.transports import choice, node_check
from torchtitan_rl_ft.weights.transports.choice import TransportChoice, TransportUnavailable, choose
from torchtitan_rl_ft.weights.transports.node_check import NodeCheck, node_problem
from torchtitan_rl_ft.weights.transports.probe import Probe

NIXL = {"weights__holders": 2, "weights__ucx_devices": "lo"}
CANNOT = {
    "external_urls": {"rollout__external_urls": ["http://127.0.0.1:1"]},
    "there is no /nowhere": {"weights__memory_folder": "/nowhere"},
    "weights.host = '192.0.2.1' is not an address": {"weights__host": "192.0.2.1"},
    "free ports, 10 are needed": {**NIXL, "weights__ucx_port_range": "46000-46002"},
}


def job(transport="auto", **values):
    values["rollout__weight_transport"] = transport
    return resolve_overrides([Override(k.replace("__", "."), v) for k, v in values.items()])


@pytest.fixture(autouse=True)
def nixl_is_not_tried(monkeypatch):
    monkeypatch.setattr(choice, "probe", lambda weights: pytest.fail("NIXL was tried"))


def test_one_node_needs_no_nixl():
    assert (
        choose(job()) == choose(job("memory")) == TransportChoice("memory", "through shared memory")
    )
    assert choose(job(), Probe("not installed")).transport == "memory"
    assert choose(job("disk")) == TransportChoice("disk", "as configured")


def test_several_nodes_need_no_nixl_for_patches(tmp_path, monkeypatch):
    monkeypatch.setattr(node_check, "probe", choice.probe)
    several = job("memory", weights__holders=2, weights__ucx_port_range="46000-46001")
    assert choose(several).transport == "memory"
    bare = Machine(has_module=lambda name: False)
    assert not said_by(rules.transport, several, bare)
    assert "[ucx]" in said_by(rules.transport, job("memory", **NIXL), bare)[0]
    cluster = job(cluster__launcher="ray", weights__memory_folder=str(tmp_path))
    assert choose(cluster).reason == "as patches over TCP between the nodes"
    assert node_problem(check := NodeCheck.of(cluster, 1), "127.0.0.1") is None and not check.ports


def test_several_nodes_with_ucx_devices_need_nixl():
    assert choose(job(**NIXL), Probe(None)) == TransportChoice("memory", "NIXL works here")
    assert choose(job(**NIXL), Probe("broken")) == TransportChoice("disk", "broken")
    with pytest.raises(TransportUnavailable, match="broken"):
        choose(job("memory", **NIXL), Probe("broken"))


@pytest.mark.parametrize("why", CANNOT)
def test_auto_falls_back_with_a_reason_where_memory_is_an_error(why):
    found = choose(job(**CANNOT[why]))
    assert found.transport == "disk" and why in found.reason
    with pytest.raises(TransportUnavailable, match=why):
        choose(job("memory", **CANNOT[why]))
    idle = job("memory", rollout__debug_mode="rollout_only", **CANNOT[why])
    assert choose(idle).transport == "disk", "a debug mode transfers nothing"


def test_a_server_needs_room_for_two_versions(tmp_path, monkeypatch):
    model = make_tiny_model(tmp_path / "model", seed=0)
    size = 4 * stored_parameters(model)
    for free, transport in ((2 * size, "memory"), (2 * size - 1, "disk")):
        monkeypatch.setattr(choice, "free_bytes", lambda folder, free=free: free)
        found = choose(job(model__hf_assets_path=str(model)))
        assert found.transport == transport and bool(found.warning) == (transport == "disk")
    assert "/dev/shm has room for" in found.reason
    for told in ("TOO SMALL", "--shm-size=1g", "medium: Memory", "weights.memory_folder"):
        assert told in found.warning
    halved = job(model__hf_assets_path=str(model), rollout__engine_args=["--dtype=bfloat16"])
    assert choose(halved).transport == "memory"
    assert stored_parameters(tmp_path / "none") == 0


def test_a_job_that_takes_workers_never_falls_back(tmp_path, monkeypatch):
    model = make_tiny_model(tmp_path / "model", seed=0)
    joinable = job(model__hf_assets_path=str(model), rollout__join_address="127.0.0.1:7700")
    assert choose(joinable) == TransportChoice("memory", "through shared memory")
    monkeypatch.setattr(choice, "free_bytes", lambda folder: 1000)
    with pytest.raises(TransportUnavailable, match="/dev/shm has room for .* --shm-size=1g"):
        choose(joinable)


def test_check_warns_of_a_containers_shared_memory(monkeypatch):
    monkeypatch.setattr(choice, "disk_usage", lambda folder: SimpleNamespace(total=64 << 20))
    halved, parameters = {"rollout__engine_args": ["--dtype=bfloat16"]}, 8_190_000_000
    warning = choice.small_memory_warning(job(**halved), parameters)
    for told in ("TOO SMALL", "0.07 GB", "32.76 GB", "--shm-size=46g", "medium: Memory"):
        assert told in warning
    assert "will not start" in choice.small_memory_warning(job("memory"), parameters)
    assert choice.small_memory_warning(job("disk"), parameters) is None
    assert choice.small_memory_warning(job(), 100_000) is None


def test_a_cluster_never_falls_back_and_is_not_judged_by_its_head():
    small_head = job(cluster__launcher="ray", weights__memory_folder="/nowhere")
    assert choose(small_head).transport == "memory"
    assert choice.small_memory_warning(small_head, 10**12) is None
    on_disk = job("disk", cluster__launcher="ray")
    assert choose(on_disk).transport == "disk" and NodeCheck.of(on_disk, 1) is None


@pytest.mark.parametrize(
    "values, told",
    [
        ({"weights__holders": 2}, "remove holders"),
        ({"weights__host": "10.0.0.1"}, "remove host"),
        ({"rollout__external_urls": ["http://127.0.0.1:1"]}, "use disk"),
    ],
)
def test_settings_for_one_host_are_refused_on_a_cluster(values, told):
    def problems(transport):
        resolved = job(transport, cluster__launcher="ray", **values)
        return said_by(rules.transport, resolved)

    assert told in problems("auto")[0] and not problems("disk")


def test_a_node_needs_room_and_a_working_ucx(tmp_path, monkeypatch):
    tried = []
    monkeypatch.setattr(node_check, "probe", lambda w: tried.append(w) or Probe("UCX is broken"))
    monkeypatch.setattr(node_check, "free_bytes", lambda folder: 7000)
    monkeypatch.setattr(launch, "interface_of", {"10.0.0.2": "eth7"}.get)
    values = {"cluster__launcher": "ray", "weights__memory_folder": str(tmp_path)}
    check = NodeCheck.of(
        job(job__use_gpus=False, weights__ucx_devices="lo", **values), 1000, "kept"
    )
    assert "--shm-size" in node_problem(check, "10.0.0.2") and not tried
    held = user_memory(str(tmp_path)) / "kept" / "relay-3" / "step-1" / WEIGHTS_FILE
    held.parent.mkdir(parents=True)
    held.write_bytes(bytes(1000))
    assert "UCX is broken" in node_problem(check, "10.0.0.2"), "the session's own memory is free"
    node_problem(NodeCheck.of(job(weights__ucx_devices="mlx5_0:1", **values), 1), "10.0.0.2")
    assert [weights.ucx_devices for weights in tried] == ["eth7", "mlx5_0:1"]


def test_every_server_needs_ports():
    first = next(n for n in iter(free_port, None) if free_of(range(n, n + 10)) == 10)
    weights = WeightsSection(holders=2, ucx_devices="lo", ucx_port_range=f"{first}-{first + 9}")
    assert choice.port_problem(weights) is None
    assert (
        choice.port_problem(WeightsSection(holders=100, ucx_devices="lo", ucx_port_range=""))
        is None
    )
    with ExitStack() as taken:
        for port in (first, first + 5):
            taken.enter_context(socket.create_server(("127.0.0.1", port)))
        assert "has 8 free ports, 10 are needed" in choice.port_problem(weights)


def test_the_memory_folder_must_be_writable(tmp_path, monkeypatch):
    assert choice.memory_problem(str(tmp_path)) is None
    monkeypatch.setattr(os, "access", lambda path, mode: False)  # root may write nearly anywhere
    assert f"cannot write to {tmp_path}" in choice.memory_problem(str(tmp_path))


def test_the_choice_is_part_of_the_jobs_configuration_and_survives_overrides(tmp_path):
    """Roles read it from the run folder, and have arguments of their own."""
    key = "rollout.weight_transport"
    resolved = resolve(["--job.dump_folder", str(tmp_path)])
    chosen = resolved.with_choice(key, "memory", "NIXL works here")
    assert chosen.get(key) == chosen.sections.rollout.weight_transport == "memory"
    assert not chosen.given(key) and resolved.get(key) == "auto"
    assert any("NIXL works here" in note for note in chosen.notes)
    chosen.write()
    read = Resolved.read(tmp_path)
    assert read.with_overrides([Override("fault_tolerance.replica_id", 1)]).get(key) == "memory"
