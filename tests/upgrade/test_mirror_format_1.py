"""A job is compared with the manifests and claims that have a recipe."""

from pathlib import Path

import pytest

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.mirror.claim import Writer
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.mirror.manifest import WRITER, Manifests
from torchtitan_rl_ft.job.mirror.store import Store

from .harness import unpack_mirror
from .releases import FIFTH, FOURTH, SEVENTH, SIXTH


def differences(mirror, *keys):
    store, own = Store(str(mirror)), Identity(resolve(["--job.config_file=job.toml", *keys]))
    found = own.differences(Manifests(store).newest.experiment)
    if b"recipe" in (mirror / WRITER).read_bytes():  # since 0.4.0
        assert found == own.differences(Writer.of(store).experiment)
    return found


def test_the_same_job_is_told_from_another(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    mirror = unpack_mirror(tmp_path, FOURTH)
    assert differences(mirror, "--rl.reward_timeout_s=7") == []
    other = "--optimizer.lr=0.5", "--data.path=other.jsonl"
    assert differences(mirror, *other) == ["data.path", "optimizer.lr"]


@pytest.mark.parametrize("release", [FIFTH, SIXTH, SEVENTH], ids=str)
def test_code_is_compared_unless_it_is_a_scripts_object(tmp_path, monkeypatch, release):
    monkeypatch.chdir(tmp_path)
    mirror = unpack_mirror(tmp_path, release)
    Path("own.py").write_text("def loss(tokens): ...")
    assert "rl.loss_function (its code)" in differences(mirror, "--rl.loss_function=own.py:loss")
    found = differences(mirror, "--rl.loss_function=__main__:loss")
    assert not [key for key in found if key.startswith(("rl.loss_function", "optimizer"))]
