"""The trainer's config holds a job's tables as objects, whatever markers their keys have."""

from torchtitan_rl_ft.config import overlay
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.trainer.rl_trainer import Config


def test_engine_groups(tmp_path):
    (file := tmp_path / "job.toml").write_text('[[rollout.groups]]\nname = "own"\nengines = 2\n')
    config = overlay.apply(Config(), resolve([f"--job.config_file={file}"]))
    assert config.rollout.groups == [EngineGroup(name="own", engines=2)]
