"""A resume keeps the run's mirror until the user names another one, or none."""

import shutil

from torchtitan_rl_ft.config.derived.start_state import CHECKPOINT_MARKER
from torchtitan_rl_ft.config.resolve import resolve


def test_the_mirror_stays_with_the_run_and_not_with_its_copy(tmp_path):
    def job(*keys, folder="run"):
        return resolve([f"--job.dump_folder={tmp_path / folder}", *keys])

    def mirror(*keys, folder="run"):
        return job(*keys, folder=folder).get("checkpoint.mirror")

    (saved := tmp_path / "run" / "checkpoint" / "step-1").mkdir(parents=True)
    job(f"--checkpoint.mirror={tmp_path}/first").write()
    assert mirror() == ""  # no run has begun
    (saved / CHECKPOINT_MARKER).touch()
    job().write()
    assert mirror() == f"{tmp_path}/first"
    assert mirror(f"--checkpoint.mirror={tmp_path}/second") == f"{tmp_path}/second"
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    assert mirror(folder="copy") == ""
    (tmp_path / "run").rename(tmp_path / "moved")
    assert mirror(folder="moved") == f"{tmp_path}/first"
    job("--checkpoint.mirror=", folder="moved").write()
    assert mirror(folder="moved") == ""
