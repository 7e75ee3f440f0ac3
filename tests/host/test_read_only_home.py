"""State and caches of a user whose home folder cannot be written."""

import os
import sysconfig
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest
from huggingface_hub import snapshot_download

from torchtitan_rl_ft import home
from torchtitan_rl_ft.preflight.rows.home import findings
from torchtitan_rl_ft.trainer import entry


@pytest.fixture(autouse=True)
def read_only(tmp_path, monkeypatch):
    """Returns the folders that are mounted writable in it. Permissions do not bind root."""
    for name in ("home", "tmp", "job-tmp"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path / "home")})
    monkeypatch.setattr(home, "STATE_PARENTS", (str(tmp_path / "tmp"),))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "job-tmp"))
    mounts = []
    monkeypatch.setattr(
        os, "access", lambda path, _: path in mounts or not path.is_relative_to(tmp_path / "home")
    )
    return mounts


def said():
    return [(finding.ok, finding.text) for finding in findings(None)]


def test_a_writable_home_changes_nothing(tmp_path, read_only):
    read_only.append(tmp_path / "home")
    assert home.state_home() == tmp_path / "home/.local/state/torchtitan_rl_ft"
    assert home.cache_home() == tmp_path / "home/.cache/torchtitan_rl_ft"
    assert home.with_caches({"A": "b"}) == {"A": "b"}
    assert said() == [] and not os.listdir(tmp_path / "tmp")


def test_every_command_finds_the_same_private_state(tmp_path, monkeypatch):
    state = home.state_home()
    assert state.is_relative_to(tmp_path / "tmp") and state.parent.stat().st_mode & 0o77 == 0
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert home.state_home() == state


@pytest.mark.parametrize("planted", ["link", "open", "foreign"])
def test_a_planted_folder_is_refused(tmp_path, monkeypatch, planted):
    uid = os.getuid() + (planted == "foreign")
    monkeypatch.setattr(os, "getuid", lambda: uid)
    for parent in ("tmp", "job-tmp"):
        folder = tmp_path / parent / f"torchtitan_rl_ft-home-{uid}"
        if planted == "link":
            folder.symlink_to(tmp_path)
        else:
            folder.mkdir()
            folder.chmod(0o777 if planted == "open" else 0o700)
    [(ok, text)] = said()
    assert ok is False and "not a folder of this user alone" in text and "XDG_STATE_HOME" in text
    assert home.with_caches({}) == {}


def test_a_chosen_folder_is_never_replaced(tmp_path):
    closed = tmp_path / "home/closed"
    os.environ |= {"XDG_STATE_HOME": str(closed), "HF_HOME": str(closed)}
    home.move_caches()
    assert home.state_home().parent == closed and "HF_HUB_CACHE" not in os.environ
    (refused, why), (warned, warning), _ = said()
    assert refused is False and "XDG_STATE_HOME" in why
    assert warned is None and f"HF_HOME={closed}" in warning


def test_a_rank_of_torchrun_moves_its_caches_before_the_imports(tmp_path, monkeypatch):
    for name in ("hangup", "output", "heartbeat", "clock"):
        monkeypatch.setattr(entry, name, Mock())
    monkeypatch.setattr(entry, "import_libraries", Mock(side_effect=ImportError))
    with pytest.raises(ImportError):
        entry.main()
    assert Path(os.environ["TRITON_HOME"]).is_relative_to(tmp_path / "job-tmp")


def test_only_the_caches_that_cannot_be_written_move(tmp_path, read_only):
    (mounted := tmp_path / "home/.cache/huggingface").mkdir(parents=True)
    read_only.append(mounted)
    home.move_caches()
    moved = home.moved_caches(os.environ)
    assert set(moved) == {c.variable for c in home.CACHES if not c.variable.startswith("HF_")}
    for folder in (*moved.values(), home.cache_home()):
        assert Path(folder).is_relative_to(tmp_path / "job-tmp")
    assert home.with_caches(os.environ) == os.environ
    [(ok, text)] = said()
    assert ok and str(home.state_home()) in text and str(home.cache_home().parent) in text


def test_a_node_decides_by_its_own_home(tmp_path):
    of_head = home.with_caches({"A": "b"})
    os.environ["HOME"] = str(tmp_path)
    assert len(of_head) > 1 and home.with_caches(of_head) == {"A": "b"}


def test_models_in_the_read_only_cache_need_no_network(tmp_path):
    repo, commit = tmp_path / "home/.cache/huggingface/hub/models--a--b", "c" * 40
    for name, text in (("blobs/1", "{}"), ("refs/main", commit)):
        (repo / name).parent.mkdir(parents=True)
        (repo / name).write_text(text)
    (repo / "snapshots" / commit).mkdir(parents=True)
    (repo / "snapshots" / commit / "config.json").symlink_to("../../blobs/1")
    cache = Path(home.with_caches({})["HF_HUB_CACHE"])
    snapshot = snapshot_download("a/b", cache_dir=cache, local_files_only=True)
    assert Path(snapshot, "config.json").resolve() == repo / "blobs/1"
    assert not (cache / "models--a--b/refs/main").is_symlink()  # a later download rewrites it


READERS = {
    "HF_HUB_CACHE": "huggingface_hub/constants.py",
    "HF_DATASETS_CACHE": "datasets/config.py",
    "HF_MODULES_CACHE": "datasets/config.py",
    "HF_XET_CACHE": "huggingface_hub/constants.py",
    "MPLCONFIGDIR": "matplotlib/__init__.py",
    "SGLANG_CACHE_DIR": "sglang/srt/environ.py",
    "SGLANG_JIT_CACHE_DIR": "sglang/kernels/jit/utils/compile/cache.py",
    "TILELANG_CACHE_DIR": "tilelang/env.py",
    "TORCH_EXTENSIONS_DIR": "torch/utils/cpp_extension.py",
    "TRITON_HOME": "triton/knobs.py",
    "TVM_FFI_CACHE_DIR": "tvm_ffi/cpp/extension.py",
}


def test_the_pinned_libraries_read_these_variables():
    for cache in home.CACHES:
        source = Path(sysconfig.get_path("purelib"), READERS[cache.variable])
        assert cache.variable in source.read_text()
