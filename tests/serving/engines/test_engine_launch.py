"""The command line and environment of engines."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from engine_commands import prepared

from torchtitan_rl_ft.base.run_folder import SECRET_ENV, RunFolder
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection
from torchtitan_rl_ft.job.roles.serving import IDLE_CONNECTION_S
from torchtitan_rl_ft.models.platform import sglang_cpu
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.serving.engines import environment
from torchtitan_rl_ft.serving.engines.launch import (
    SGLangCommands,
    check_model_folder,
    interpreter_problem,
)

POLICY = EngineGroup(name="policy")


def launcher(tmp_path: Path, on_cpu: bool = True, **rollout: object) -> SGLangCommands:
    section = RolloutSection(**rollout)
    return SGLangCommands(section, tmp_path / "model", RunFolder(tmp_path), on_cpu=on_cpu)


@pytest.mark.parametrize(
    ("forked", "on_cpu", "python"), [(False, True, ""), (True, False, ""), (True, True, "python3")]
)
def test_engines_that_start_cold(tmp_path_factory, forked, on_cpu, python) -> None:
    folder, section = tmp_path_factory.mktemp("r"), RolloutSection(engine_python=python)
    made = SGLangCommands(section, folder, RunFolder(folder), on_cpu=on_cpu, forked=forked)
    assert prepared(made, 0).preload is None


def test_an_engine_on_a_cpu(tmp_path_factory, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path = tmp_path_factory.mktemp("r")  # short enough for sockets
    monkeypatch.setenv(SECRET_ENV, "secret")
    made = launcher(tmp_path)
    launch = prepared(made, 1)
    assert launch.nodes[0][1:3] == ["-m", "torchtitan_rl_ft.models.platform.sglang_cpu"]
    assert option(launch.nodes[0], ("--model-path",)) == str(tmp_path / "model")
    assert option(launch.nodes[0], ("--host",)) == "127.0.0.1"
    port, torch_port = (
        option(launch.nodes[0], ("--port",)),
        option(launch.nodes[0], ("--nccl-port",)),
    )
    assert launch.url == f"http://127.0.0.1:{port}"
    assert port != torch_port
    assert launch.envs[0]["OMP_NUM_THREADS"] == "1"
    assert float(launch.envs[0]["SGLANG_TIMEOUT_KEEP_ALIVE"]) > 100 * IDLE_CONNECTION_S
    assert (
        launch.envs[0]["TMPDIR"]
        == str(launch.scratch[""])
        == str(tmp_path / "serving" / "engine-1")
    )
    assert SECRET_ENV not in launch.envs[0]
    assert not any("secret" in word for word in launch.nodes[0])
    layout = made.layout(POLICY)
    assert made.seeded(POLICY)
    assert layout.on_cpu
    assert (layout.dtype, layout.ranks) == ("float32", 1)


def test_engines_on_gpus_take_devices_side_by_side(tmp_path: Path) -> None:
    arguments = ["--tp-size", "2", "--dtype=float16"]
    made = launcher(tmp_path, on_cpu=False, engines=4, engine_args=arguments)
    argv = prepared(made, 3).nodes[0]
    assert argv[1:3] == ["-m", "torchtitan_rl_ft.models.platform.sglang_server"]
    assert option(argv, ("--base-gpu-id",)) == "6"
    layout = made.layout(POLICY)
    assert (layout.dtype, layout.ranks) == ("float16", 2)
    assert not made.seeded(POLICY)


def test_sglang_is_told_its_address(tmp_path, monkeypatch):
    monkeypatch.delenv("SGLANG_HOST_IP", raising=False)
    assert prepared(launcher(tmp_path), 0).envs[0]["SGLANG_HOST_IP"] == "127.0.0.1"


@pytest.mark.parametrize("name", ["NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"])
def test_an_engine_on_one_host_stays_on_loopback(tmp_path, monkeypatch, name):
    monkeypatch.delenv(name, raising=False)
    assert prepared(launcher(tmp_path, on_cpu=False), 0).envs[0][name] == "lo"
    monkeypatch.setenv(name, "eth7")
    assert prepared(launcher(tmp_path, on_cpu=False), 0).envs[0][name] == "eth7"


def test_an_engine_keeps_the_nccl_interface_of_its_node(tmp_path, monkeypatch):
    prepare_host = environment.prepare_host

    def on_the_node(*args):
        with monkeypatch.context() as node:
            node.setenv("NCCL_SOCKET_IFNAME", "ib0")
            return prepare_host(*args)

    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(environment, "prepare_host", on_the_node)
    assert prepared(launcher(tmp_path, on_cpu=False), 0).envs[0]["NCCL_SOCKET_IFNAME"] == "ib0"


def test_no_engine_is_adopted_across_an_upgrade_of_sglang(tmp_path, monkeypatch):
    before = launcher(tmp_path).fingerprint(0)
    assert launcher(tmp_path).fingerprint(0) == before
    monkeypatch.setattr("torchtitan_rl_ft.models.platform.versions.installed", lambda _: "9.0")
    assert launcher(tmp_path).fingerprint(0) != before


@pytest.mark.parametrize(("model_type", "single"), [("mistral", True), ("gemma3_text", False)])
def test_a_mistral_with_layer_types_gets_a_single_kv_cache(tmp_path, model_type, single):
    config = {"model_type": model_type, "layer_types": ["full_attention", "sliding_attention"]}
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text(json.dumps(config))
    assert ("--disable-hybrid-swa-memory" in prepared(launcher(tmp_path), 0).nodes[0]) is single


def test_gpu_engines_compute_logits_in_float32(tmp_path):
    assert "--enable-fp32-lm-head" in prepared(launcher(tmp_path, on_cpu=False), 0).nodes[0]


def test_the_cache_of_a_cpu_engine_holds_two_of_the_longest_samples(tmp_path):
    for response, cache in (100, "8192"), (9936, "20000"):
        argv = prepared(launcher(tmp_path, max_response_tokens=response), 0).nodes[0]
        assert option(argv, ("--max-total-tokens",)) == cache


def test_the_users_arguments_win_and_in_place_updates_need_no_prefix_cache(tmp_path: Path) -> None:
    made = launcher(tmp_path, engine_args=["--max-total-tokens=99"], pause_mode="in_place")
    argv = prepared(made, 0).nodes[0]
    assert option(argv, ("--max-total-tokens",)) == "99"
    assert "--disable-radix-cache" in argv
    assert "--disable-radix-cache" not in prepared(launcher(tmp_path), 0).nodes[0]


GROUPS = [
    EngineGroup(name="p", role="prefill", engines=2),
    EngineGroup(name="d", role="decode", engines=4, engine_args=["--tp-size=2"]),
    EngineGroup(name="big", nodes_per_engine=2, engine_args=["--tp=4", "--trust-remote-code"]),
    EngineGroup(name="reference", role="frozen", model="/models/base"),
]


def test_the_transfer_settings_are_only_defaults(tmp_path: Path, monkeypatch) -> None:
    def env(slot: int, on_cpu: bool) -> dict[str, str]:
        return prepared(launcher(tmp_path, on_cpu, groups=GROUPS), slot).envs[0]

    monkeypatch.delenv("UCX_NET_DEVICES", raising=False)
    assert int(env(0, False)["SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT"]) > 3600
    assert env(0, True)["UCX_NET_DEVICES"] == env(0, False)["UCX_NET_DEVICES"] == "lo"
    assert "UCX_NET_DEVICES" not in env(7, True)
    monkeypatch.setenv("UCX_NET_DEVICES", "mlx5_0:1")
    assert env(0, True)["UCX_NET_DEVICES"] == "mlx5_0:1"


def test_engines_of_groups(tmp_path: Path) -> None:
    made = launcher(tmp_path, on_cpu=False, engine_args=["--dtype=float16"], groups=GROUPS)
    prefill, decode = prepared(made, 0), prepared(made, 2)
    (argv,) = prefill.nodes
    assert "--disaggregation-mode=prefill" in argv
    assert option(argv, ("--disaggregation-bootstrap-port",)) == str(prefill.bootstrap_port)
    assert prefill.bootstrap_port not in (prepared(made, 0).bootstrap_port, None)
    assert "--disaggregation-mode=decode" in decode.nodes[0]
    assert decode.bootstrap_port is None
    # Devices side by side: 2 of prefill, 4 x 2 of decode.
    assert option(prepared(made, 3).nodes[0], ("--base-gpu-id",)) == "4"
    first, second = prepared(made, 6, nodes=2).nodes
    address = option(first, ("--dist-init-addr",))
    assert address == option(second, ("--dist-init-addr",))
    assert [option(n, ("--node-rank",)) for n in (first, second)] == ["0", "1"]
    assert [option(n, ("--base-gpu-id",)) for n in (first, second)] == ["10", "12"]
    assert option(first, ("--port",)) != option(second, ("--port",))
    frozen = prepared(made, 7).nodes[0]
    assert option(frozen, ("--model-path",)) == "/models/base"
    assert option(frozen, ("--base-gpu-id",)) == "14"


def test_colocated_engines_can_give_their_memory_up(tmp_path: Path) -> None:
    made = launcher(tmp_path, placement="colocated", groups=[POLICY, GROUPS[3]])
    assert "--enable-memory-saver" in prepared(made, 0).nodes[0]
    assert "--enable-weights-cpu-backup" not in prepared(made, 0).nodes[0]
    # Nobody would give it its weights again.
    assert "--enable-weights-cpu-backup" in prepared(made, 1).nodes[0]


def test_another_interpreter_runs_the_launcher_by_path(tmp_path: Path) -> None:
    argv = prepared(launcher(tmp_path, engine_python="/usr/bin/python3"), 0).nodes[0]
    assert argv[:2] == ["/usr/bin/python3", sglang_cpu.__file__]
    rollout = RolloutSection(engine_python="no-such-python")
    assert interpreter_problem(rollout, {"PATH": "/usr/bin"}) == (
        "rollout.engine_python = 'no-such-python' is not a program"
    )
    assert interpreter_problem(RolloutSection(), {}) is None


def test_scratch_is_short_enough_for_a_socket_and_empty(tmp_path: Path) -> None:
    deep = tmp_path / ("d" * 100)
    launch = prepared(SGLangCommands(RolloutSection(), tmp_path, RunFolder(deep), on_cpu=True), 0)
    assert len(str(launch.scratch[""])) < 80
    launch.scratch[""].rmdir()
    again = launcher(tmp_path / "r")
    (prepared(again, 0).scratch[""] / "old").touch()
    assert not list(prepared(again, 0).scratch[""].iterdir())


def test_model_folders_that_cannot_be_served_are_named(tmp_path: Path) -> None:
    model = make_tiny_model(tmp_path / "m", seed=0)
    assert check_model_folder(model) is None
    for file, message in (
        ("model.safetensors", "holds no weights"),
        ("tokenizer.json", "holds no tokenizer"),
        ("config.json", "config.json is missing"),
    ):
        (model / file).unlink()
        assert message in (check_model_folder(model) or "")


def test_devices_of_a_slot_are_those_that_its_engine_computes_on(tmp_path: Path) -> None:
    assert launcher(tmp_path).devices(1) == []
    made = launcher(tmp_path, on_cpu=False, engine_args=["--tp-size=2"])
    assert [made.devices(slot) for slot in (0, 1)] == [[0, 1], [2, 3]]
    placed = launcher(tmp_path, on_cpu=False, engine_args=["--base-gpu-id=4"])
    assert placed.devices(0) == [4]
