"""The folders in which compiled kernels outlast a job."""

import socket
import tempfile

import pytest

from torchtitan_rl_ft.base.host import kernel_caches


@pytest.mark.parametrize("on_cluster", [False, True])
def test_they_are_in_the_users_cache_unless_the_user_has_chosen(tmp_path, monkeypatch, on_cluster):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("CUTE_DSL_CACHE_DIR", raising=False)
    monkeypatch.setenv("QUACK_CACHE_DIR", "/mine")
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", f"{tempfile.gettempdir()}/torchinductor_me")
    root = tmp_path / "torchtitan_rl_ft/kernels" / (socket.gethostname() * on_cluster)
    assert kernel_caches.variables(on_cluster=on_cluster) == {
        "CUTE_DSL_CACHE_DIR": str(root / "cute"),
        "TORCHINDUCTOR_CACHE_DIR": str(root / "inductor"),
    }


def test_compilers_keep_their_defaults_if_that_cache_cannot_be_written(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert kernel_caches.variables(on_cluster=False) == {}
