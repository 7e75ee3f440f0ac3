"""A run of format 2 lacks only keys."""

import json

from torchtitan_rl_ft.base.run_format import FORMAT
from torchtitan_rl_ft.config.planning.layout.choices import BEFORE_SPEED, OFFLOAD
from torchtitan_rl_ft.config.planning.trainer_options import LOSS_CHUNK, SKIP_LAYERS
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job.upgrade.folder import upgrade

RECIPE_THEN = {"job.layout": "manual", "training.local_batch_size": 8}


def test_a_recipes_run_keeps_its_settings_and_its_files(tmp_path):
    job = resolve(["--job.config_file=qwen3_gsm8k_1gpu.toml", f"--job.dump_folder={tmp_path}"])
    data = json.loads((file := job.write()).read_text()) | {"format": 2}
    for key in (LOSS_CHUNK, SKIP_LAYERS, OFFLOAD):
        section, name = key.split(".")
        del data["values"][section][name], data["origins"][key]
    for key, value in RECIPE_THEN.items():
        section, name = key.split(".")
        data["values"][section][name], data["origins"][key] = value, "qwen3_gsm8k_1gpu.toml"
    file.write_text(json.dumps(data))
    (series := tmp_path / "eval_series.json").write_text(listed := '{"digests": ["a"]}')

    upgrade(job.run_folder)
    run, wanted = Resolved.read(tmp_path), RECIPE_THEN | BEFORE_SPEED
    assert {key: run.get(key) for key in wanted} == wanted
    assert all("kept" in run.origins[key] for key in RECIPE_THEN)
    assert json.loads(file.read_text())["format"] == FORMAT and series.read_text() == listed
