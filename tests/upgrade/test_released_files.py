"""What the releases stored still opens. Each one's job was killed in step 6, with step 4 saved."""

import json
import re
import shutil
import time

import msgspec
import numpy as np
import pytest
from safetensors.numpy import load_file

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.ettr import measure
from torchtitan_rl_ft.base.events.log import read_events
from torchtitan_rl_ft.base.liveness.error_record import ErrorRecord
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.retired import DELETED
from torchtitan_rl_ft.job.upgrade.folder import upgrade
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.rollout.episode_end import End
from torchtitan_rl_ft.rollout.episode_state import Record
from torchtitan_rl_ft.task.plugins import history
from torchtitan_rl_ft.task.rewards.scores import Score
from torchtitan_rl_ft.trainer.train_dumps import load_train_dump

from .harness import edit_journal, read_lines
from .in_process import InProcessWorkspace
from .releases import BEFORE_FORMATS, FIFTH, FIRST, FOURTH, RELEASES, SECOND, SIXTH, THIRD

of_the_episode_job = pytest.mark.parametrize("killed", [THIRD], indirect=True, ids=str)
of_the_agent_job = pytest.mark.parametrize("killed", [FOURTH], indirect=True, ids=str)

END_OF_615361AC = (
    b'{"type":"End","outcome":"done","error":"","took_s":0.5,"reward":1.0,"scores":{"a":{"valu'
    b'e":0.5,"extras":{"acc":1.0},"error":null,"cause":"","contact":{"services":[],"status":0,'
    b'"unreachable":false,"unanswered":false,"indirect":false,"shared":false,"unfinished":fals'
    b'e}},"b":{"value":null,"extras":{},"error":"ValueError: no","cause":"response","contact":'
    b'{"services":[],"status":0,"unreachable":false,"unanswered":false,"indirect":false,"share'
    b'd":false,"unfinished":false}}}}'
)


@pytest.fixture(params=RELEASES, ids=str)
def killed(request, tmp_path):
    return InProcessWorkspace(tmp_path, request.param).restore()


def test_status_and_reports_as_json(killed):
    status, report = killed.json("status", "run"), killed.json("report", "run")
    ledger = killed.json("report", "run", "--ledger")
    assert status["last_step"] == report["steps"] == ledger["tip"]["step"] == 5
    assert report["rewards"] == [row["reward/mean"] for row in killed.metrics()]
    assert ledger["ok"] and audit(killed.run / "journal").problems == []


@pytest.mark.extended
def test_status_report_and_trace_for_people(killed):
    assert str(killed.run) in killed.output("status", "run")
    assert "100000" in killed.output("report", "run")
    killed.output("report", "run", "--trace", "trace.json")
    assert json.loads((killed.path / "trace.json").read_text())["traceEvents"]


@pytest.mark.extended
def test_a_broken_ledger_exits_with_1(killed):
    edit_journal(killed.path, "DELETE FROM commits WHERE step = 3")
    done = killed.command("report", "run", "--ledger", "--json")
    assert done.returncode == 1 and json.loads(done.stdout)["problems"]


def test_the_resolved_configuration(killed):
    stored = json.loads((killed.run / "config.resolved.json").read_text())["values"]
    stored["job"]["dump_folder"] = str(killed.run)
    kept = {f"{s}.{k}": value for s, keys in stored.items() for k, value in keys.items()}
    kept = {path: value for path, value in kept.items() if path not in DELETED}
    job = Resolved.read(killed.run)
    safer = {"observability.wandb_responses": False, "recovery.checkpoint_interval_in_mins": 10.0}
    kept |= {path: value for path, value in safer.items() if path in kept and not job.given(path)}
    if kept["rollout.weight_transport"] == "nixl":
        kept["rollout.weight_transport"] = "memory"
    assert {path: job.get(path) for path in kept} == kept


def test_the_event_log(killed):
    log = killed.run / "events.jsonl"
    events = list(read_events(log))
    files = [log, *killed.run.glob("events.recent/*.jsonl")]  # lasting events are in both
    assert len(events) == len({line for file in files for line in file.read_text().splitlines()})
    ettr = measure(events)
    assert ettr.steps == 5 and 0 < ettr.strict.ratio < ettr.paper.ratio < 1


@pytest.mark.extended
def test_the_serving_session(killed):
    (listed,) = killed.json("status")
    assert (listed["session"], listed["run_folder"]) == ("released", str(killed.run))
    assert listed["serving"]["alive"] is False
    dead = [(0, "dead"), (1, "dead")] if killed.release is FOURTH else [(0, "dead")]
    assert [(engine["slot"], engine["state"]) for engine in listed["engines"]] == dead
    killed.output("stop", "released")
    assert killed.json("status") == []


@pytest.mark.parametrize("killed", BEFORE_FORMATS[1:], indirect=True, ids=str)
@pytest.mark.parametrize("batches", [0, 5])
def test_the_plugin_history_leaves_it_to_the_journal_what_was_scored(
    killed, monkeypatch, caplog, batches
):
    path = killed.run / "plugins/history.json"
    stored = json.loads(path.read_text())
    monkeypatch.setattr(history, "code_fingerprint", lambda sections: stored["fingerprint"])
    upgrade(RunFolder(killed.run))
    losses = history.Losses(path, Resolved.read(killed.run).sections, batches)
    assert stored["proven"] and losses.proven == bool(batches)
    assert losses.allows(4) and not losses.allows(5)  # one prompt group
    assert "damaged" not in caplog.text


def test_the_end_of_an_episode_keeps_its_scores():
    scores = {"a": Score(0.5, {"acc": 1.0}), "b": Score(error="ValueError: no")}
    assert msgspec.json.decode(END_OF_615361AC, type=Record) == End("done", "", 0.5, 1.0, scores)


@pytest.mark.extended
@pytest.mark.timeout(300)  # both commands import torch
@of_the_episode_job
def test_the_adapter_checkpoint_is_exported(killed):
    killed.output("export", "run", "adapter", "--adapter")
    killed.output("export", "run", "merged")
    (published,) = killed.run.glob("adapters/step-4-*/adapter_model.safetensors")
    adapter = load_file(killed.path / "adapter/adapter_model.safetensors")
    np.testing.assert_equal(adapter, load_file(published))
    base, merged = (load_file(killed.path / x / "model.safetensors") for x in ("model", "merged"))
    layer = "model.layers.1.mlp.down_proj"
    a, b = (adapter[f"base_model.model.{layer}.lora_{factor}.weight"] for factor in "AB")
    update = merged[f"{layer}.weight"] - base[f"{layer}.weight"]
    assert b.any() and update == pytest.approx(2 * b @ a, abs=1e-6)


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("killed", [SIXTH], indirect=True, ids=str)
def test_the_checkpoint_of_a_scripts_run_is_exported(killed):
    killed.output("export", "run", "exported")
    assert json.loads((killed.path / "exported/export.json").read_text())["step"] == 4
    exported = load_file(killed.path / "exported/model.safetensors")
    (initial,) = map(load_file, killed.path.glob("mirror/export_best-step-0-*/model.safetensors"))
    assert exported.keys() == initial.keys()
    change = max(abs(exported[name] - initial[name]).max() for name in initial)
    assert 0 < change <= 4 * 3e-3 * 1.1  # four steps of Adam


@of_the_episode_job
def test_a_new_job_accepts_the_exported_adapter(killed):
    check = ("check", "--quick", "job.toml", "--lora.adapter_path", "run/export_best_adapter")
    killed.output(*check)
    refused = killed.command(*check, "--lora.rank", "8")
    assert refused.returncode == 2 and "lora.rank" in refused.stderr


@of_the_episode_job
def test_episodes_and_evaluation_sets_are_reported(killed):
    report = killed.json("report", "run")
    assert report["episodes"]["finished"] == len(read_lines(killed.run / "transcripts.jsonl")) == 84
    assert list(report["eval_sets"]) == ["held_out"]


@pytest.mark.parametrize("release", [SECOND, THIRD, FOURTH, FIFTH], ids=str)
def test_the_cluster_plan_is_read_and_written_as_before(tmp_path, release):
    ClusterPlan.read(RunFolder(release.folder)).write(RunFolder(tmp_path))
    written = json.loads((tmp_path / "cluster.json").read_text())
    assert json.loads((release.folder / "cluster.json").read_text()).items() <= written.items()


@pytest.mark.parametrize("killed", [FOURTH, FIFTH], indirect=True, ids=str)
def test_the_record_of_nodes_is_read_and_continued(killed, monkeypatch, capsys):
    def avoided(*words):
        assert cli.main(["nodes", str(killed.run), *words]) == 0
        assert "unreadable" not in (said := capsys.readouterr().out)
        return re.findall(r"node-(\w+) is avoided", said)

    released = read_lines(
        shutil.copy(killed.release.folder / "nodes.jsonl", killed.run / "nodes.jsonl")
    )
    monkeypatch.setattr(time, "time", lambda: released[-1]["wall_s"] + 60)  # entries expire
    assert avoided() == ["fault", "slow", "unhealthy", "wrong"]
    assert avoided("--clear", "node-wrong") == ["fault", "slow", "unhealthy"]
    assert read_lines(killed.run / "nodes.jsonl")[:-1] == released


def test_the_errors_of_a_part_still_count(monkeypatch):
    record = ErrorRecord(FIFTH.folder)
    record.sync()
    *_, error, opinion = record.entries
    monkeypatch.setattr(time, "time", lambda: opinion.wall_s + 60)
    assert (error.part, record.count(error)) == ("trainer-0", 2)  # the earlier ones are settled
    assert (opinion.batch, opinion.norm) == ("b98f2403", 1e9)


@of_the_agent_job
def test_dumps_have_rows_and_the_teachers_scores(killed):
    rollout = load_dump(killed.run / "rollouts/5.safetensors")
    batch, trained = rollout.batch.arrays, load_train_dump(killed.run / "trained/5.safetensors")
    rows = [(episode, row) for _ in rollout.prompts for episode in range(4) for row in range(2)]
    assert [(sample.episode, sample.row) for sample in rollout.samples()] == rows
    np.testing.assert_equal(trained.arrays["episode_of"], batch["episode_of"])
    kl = (trained.arrays["policy_logprobs"] - batch["teacher_logprobs"])[batch["loss_mask"] == 1]
    assert kl.mean() == pytest.approx(killed.metrics()[4]["kl/mean"], abs=1e-5)


def test_dumps(killed):
    rollout = load_dump(killed.run / "rollouts/5.safetensors")
    trained = load_train_dump(killed.run / "trained/5.safetensors")
    assert (trained.step, trained.batch_digest) == (5, rollout.digest)
    assert trained.arrays["policy_logprobs"].shape == rollout.batch.arrays["tokens"].shape
    samples = list(rollout.samples())
    assert sum(s.reward for s in samples if s.row == 0) / 16 == killed.metrics()[4]["reward/mean"]
    for sample in samples:
        answer = "".join(sorted(re.findall(r"\d\d", sample.prompt["text"])[-1]))
        assert sample.prompt["answer"] == (
            {"sorted": answer} if killed.release is FIRST else answer
        )
        assert len(sample.output_ids) == len(sample.logprobs) == len(sample.versions) > 0
