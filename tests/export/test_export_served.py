"""Exports for a user's own trainer: a real serving role and real relays, with fake engines."""

import asyncio
import os
import signal
from contextlib import closing

import pytest
from policies import token_of
from relay_run import RelayRun
from serving_role import TOKEN, fake_engine_program, serving_role

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.export.writer import ExportError, read_record
from torchtitan_rl_ft.journal.export_duty import ExportDuty
from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.records import Member
from torchtitan_rl_ft.rollout.evaluation.exporting import PolicyExporter
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.run_folder import SECRET_ENV
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest, read_manifest

pytestmark = [pytest.mark.extended, pytest.mark.timeout(150)]
POLICY = ServedPolicy(1, Version(3, token_of(3)))


@pytest.fixture
def export(tmp_path, monkeypatch):
    monkeypatch.setenv(SECRET_ENV, TOKEN)

    async def export(policy, target, extra=(), keys=()):
        duty = ExportDuty(Members([Member(0, "own", 1, 1.0, "host")]), lambda: False, lambda: None)
        duty.introduce("own", writes=False)
        exporter = PolicyExporter(resolve([f"--job.dump_folder={tmp_path}", *keys]), duty)
        await exporter.export(policy, target, dict(extra))

    return export


def test_export_from_disk_refuses_lost_and_damaged_versions(tmp_path, export):
    out = tmp_path / "export"
    with serving_role(tmp_path, engines=1, engine_python=fake_engine_program(tmp_path)) as role:
        role.publish(3, scale=1.5, wait="none")
        (source,) = role.folder.weights.glob("step-3-*")
        asyncio.run(export(POLICY, out, {"reward": 0.5}))
        with pytest.raises(ExportError, match="no longer has the weights of step 2"):
            asyncio.run(export(ServedPolicy(1, Version(2, token_of(2))), out))
        with open(source / "model.safetensors", "r+b") as file:
            file.seek(-4, os.SEEK_END)
            file.write(bytes(4))
        with pytest.raises(ExportError, match="differs from its checksum"):
            asyncio.run(export(POLICY, out, keys=["--rollout.install_timeout_s=0.01"]))
    assert checkpoint_manifest(out).model_digest == read_manifest(source).model_digest
    assert read_record(out).items() >= {"step": 3, "version": 1, "reward": 0.5}.items()


def test_export_from_a_relay_that_was_just_killed(tmp_path, export):
    with closing(RelayRun(tmp_path, engines=1, engine_python=fake_engine_program(tmp_path))) as run:
        role = run.start()
        source = run.offer(role, 3, scale=1.5)
        run.announce(role, source, wait="none")
        (relay,) = role.status()["relays"]
        os.kill(relay["pid"], signal.SIGKILL)
        role.until(lambda: role.status()["relays"][0]["pid"] != relay["pid"])
        asyncio.run(export(POLICY, tmp_path / "export"))
    exported = checkpoint_manifest(tmp_path / "export")
    assert exported.model_digest == read_manifest(source).model_digest
