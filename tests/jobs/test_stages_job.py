"""A real job is killed, goes on as a second stage through another kill, and is rolled back."""

import json
import re
import shutil

import pytest
from data_files import jsonl, write
from job_run import COMMAND, Job

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.metric_rows import committed_rows
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.reports.responses import kept_steps, read_responses, step_file

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

ALLOW = "--recovery.allow_changes"
BORDER = 1
REWARD = """
import pathlib, time

def score(completions, trainer_state, **_):
    while trainer_state.global_step >= 4 and pathlib.Path({!r}).exists():
        time.sleep(0.05)
    return [i % 2 for i in range(len(completions))]
"""


def rows(*bounds):
    return [{"prompt": f"{n}>", "answer": n} for n in range(*bounds)]


def trained(folder, steps):
    return {r.answer for step in steps for r in read_responses(step_file(folder, step))}


def evaluated(path):
    return {int(a["prompt"].strip(">")) for a in json.loads(path.read_text())["answers"]}


def test_a_killed_run_goes_on_with_other_data_and_is_rolled_back(tmp_path):
    hold, mirror = write(tmp_path / "hold", ""), tmp_path / "mirror"
    reward = write(tmp_path / "reward.py", REWARD.format(str(hold)))
    data = write(tmp_path / "data.jsonl", jsonl(*rows(100, 120)))
    keys = ["--rollout.engines=1", "--fault_tolerance.replica_groups=1", "--rollout.retain_ttl=0"]
    keys += ["--rl.mode=async", "--rl.max_policy_age=2", "--rl.groups_per_step=4", "--export.best"]
    keys += [f"--rl.reward={reward}:score", "--rl.check_reward=false", "--rl.eval_interval=100"]
    keys += ["--checkpoint.interval=100", "--checkpoint.enable_first_step_checkpoint"]
    keys += ["--checkpoint.keep_latest_k=0"]
    keys += ["--rl.eval_prompts=5", "--data.eval_fraction=0.25", f"--checkpoint.mirror={mirror}"]
    first = [*keys, f"--data.path={data}", "--training.steps=100"]
    more = write(tmp_path / "more.jsonl", jsonl(*rows(200, 220)))
    sets = [{"name": "old", "path": str(data), "weight": 1}]
    sets += [{"name": "new", "path": str(more), "weight": 3}]
    second = [*keys, f"--data.sets={json.dumps(sets)}", "--rl.epochs=1"]
    with Job(tmp_path / "run") as job:
        run = job.folder
        job.start(*first).wait_step(BORDER + 1)
        job.wait_for(lambda: job.newest_checkpoint() == BORDER, "the checkpoint")
        job.kill()
        job.wait_for_none_alive(60)
        assert job.newest_checkpoint() == BORDER
        before = job.audit().history[:BORDER]
        write(data, jsonl(*rows(110, 130)))
        assert job.start(*second).end() == ExitCode.CONFIG
        assert f"as a new stage, set {ALLOW[2:]}" in job.err()

        commits = len(job.events(Kind.COMMIT))
        job.start(*second, ALLOW).wait_event(Kind.COMMIT, commits + 1)
        job.strike("rollout", "trainer-0")
        hold.unlink()
        assert job.end() == 0, job.story()
        assert f"stage 2 of the run trains from step {BORDER + 1} on" in job.err()
        job.assert_whole()
        audit, steps = job.audit(), job.step()
        assert not audit.problems and audit.history[:BORDER] == before
        assert any("earlier stage" in reason for reason in audit.dropped)
        assert steps == BORDER + int(re.search(r"of (\d+) prompts", job.err() + job.out())[1]) // 4
        stages = [row.get("data/stage", 1) for row in committed_rows(job.metrics())]
        assert stages == [1] * BORDER + [2] * (steps - BORDER)
        assert {e.step for e in job.events(Kind.RESTORE)} - {0}

        assert kept_steps(run) == [*range(1, steps + 1)]
        old, new = trained(run, range(1, BORDER + 1)), trained(run, range(BORDER + 1, steps + 1))
        assert max(old) < 120 and min(new) >= 110
        assert len([n for n in new if n < 200]) == steps - BORDER  # a quarter of the prompts
        held_out = evaluated(run.evaluation(steps))
        assert evaluated(run.evaluation(BORDER)) == held_out != evaluated(run.evaluation(0))
        assert (old | new).isdisjoint(held_out | evaluated(run.evaluation(0)))
        assert (run.path / "export_best_series_0").exists()
        report = job.command("report", str(run.path)).stdout
        assert f"after step {BORDER} ->" in report and "the prompts have changed" in report
        assert job.start(*first, f"--training.steps={steps}", ALLOW).end() == ExitCode.CONFIG
        assert "trained without this job's data or weights" in job.err()

        job.spawn("eval", *COMMAND, "eval", str(run.path), "--out", str(tmp_path / "scored"))
        assert job.end("eval") == 0, job.err("eval")
        assert evaluated(tmp_path / "scored/eval.json") == held_out

        copy = RunFolder(tmp_path / "copy")
        assert job.command("download", str(mirror), str(copy.path)).returncode == 0
        assert len([*(copy.journal / "stages").iterdir()]) == 2
        shutil.rmtree(copy.path)

        back = job.command("rollback", str(run.path), f"--to-step={BORDER}")
        assert f"stage 2 began after step {BORDER}" in back.stdout, back.stderr
        write(data, jsonl(*rows(100, 120)))
        assert job.start(*first, f"--training.steps={BORDER + 1}", ALLOW).end() == 0, job.story()
        assert not job.audit().problems and not job.audit().dropped
        assert max(trained(run, [BORDER + 1])) < 120 and "data/stage" not in job.metrics()[-1]
        assert evaluated(run.latest_evaluation) == evaluated(run.evaluation(0))
        assert not (run.path / "export_best_series_0").exists()
