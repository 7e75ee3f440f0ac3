"""An export that was copied from a rounded version is replaced by that version's checkpoint."""

import json

import pytest
import torch
from compat.harness import unpack
from weight_distance import load_weights

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.events.log import EventList
from torchtitan_rl_ft.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.export.writer import RECORD_FILE, ExportError, read_record
from torchtitan_rl_ft.rollout.evaluation.run_exports import RunExports
from torchtitan_rl_ft.version import Version

pytestmark = pytest.mark.extended


def rounded_export(run, name, **fields):
    export_checkpoint(run, run / name, dtype="bfloat16")
    record = read_record(run / name) | {"published_dtype": "bfloat16", **fields}
    (run / name / RECORD_FILE).write_text(json.dumps(record))
    return Version(record["step"], record["token"])


async def warnings_at_the_end(job, last):
    await RunExports(job, events := EventList()).replace_rounded(last)
    return [event["cause"] for event in events.events]


async def test_the_best_export_is_replaced_and_keeps_its_score(tmp_path):
    run = unpack(tmp_path)
    last = rounded_export(run, "export_best", eval_reward=0.5)
    assert await warnings_at_the_end(Resolved.read(run), last) == []
    exact = load_weights(next(run.glob("weights/step-4-*")))
    torch.testing.assert_close(load_weights(run / "export_best"), exact, rtol=0, atol=0)
    assert read_record(run / "export_best").items() >= {("eval_reward", 0.5), ("dtype", "float32")}


async def test_without_a_checkpoint_an_export_of_rounded_weights_stays_and_says_so(tmp_path):
    run = unpack(tmp_path)
    job, last = Resolved.read(run), rounded_export(run, "export", step=5)
    (cause,) = await warnings_at_the_end(job, last)
    assert "rounded to bfloat16" in cause and "step 5 has no complete checkpoint" in cause
    assert read_record(run / "export")["dtype"] == "bfloat16"

    asked = job.with_choice("checkpoint.export_dtype", "bfloat16", "by the user")
    assert await warnings_at_the_end(asked, last) == []
    rounded_export(run, "export", step=5, published_dtype="float32")
    assert await warnings_at_the_end(job, last) == []


def test_a_checkpoint_of_another_history_is_not_used(tmp_path):
    with pytest.raises(ExportError, match="another history"):
        export_checkpoint(unpack(tmp_path), tmp_path / "out", step=4, record={"token": "other"})
