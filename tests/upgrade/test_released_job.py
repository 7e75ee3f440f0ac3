"""The run that each release left resumes with its plug-ins."""

import json
from collections import Counter

import pytest

from torchtitan_rl_ft.rollout.dumps import load_dump

from .harness import Workspace, read_lines, unpack_mirror
from .releases import FIFTH, FIRST, FOURTH, SECOND, SEVENTH, SIXTH, THIRD
from .resumed_job import resume
from .script_run import assert_rewards_are_the_scripts, scores
from .stored_mirror import manifest_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.fixture(scope="class")
def workspace(request, tmp_path_factory):
    with Workspace(tmp_path_factory.mktemp("released"), request.cls.release) as workspace:
        yield workspace.restore()


@pytest.fixture(scope="class")
def sealed(workspace):
    """Digests of the batches that the release sealed."""
    return [dump_of(workspace, step).digest for step in range(1, workspace.release.sealed + 1)]


@pytest.fixture(scope="class")
def job(workspace, sealed):
    return resume(workspace)


def dump_of(workspace, step):
    return load_dump(workspace.run / f"rollouts/{step}.safetensors")


def events(workspace, kind):
    return [e for e in read_lines(workspace.run / "events.jsonl") if e["kind"] == kind]


def exported_step(workspace, name):
    return json.loads((workspace.run / name / "export.json").read_text())["step"]


def samples_of(workspace, job):
    return [s for step in range(1, job.steps + 1) for s in dump_of(workspace, step).samples()]


def assert_step_5_is_repeated(workspace, folder):
    """The release rolled batch 6 out with the policy that step 5 gave."""
    before, after = Workspace(folder, workspace.release).restore().metrics(), workspace.metrics()
    assert after[4]["grad_norm"] == pytest.approx(before[4]["grad_norm"], rel=1e-3)
    assert after[5]["logprob_diff/mean"] < 1e-3


class ResumedJob:
    def test_it_resumes_from_the_checkpoint_with_a_clean_ledger(self, workspace, sealed, job):
        assert job.exit_codes == [75, 0], workspace.log()
        assert events(workspace, "restore")[0]["step"] == 4
        ledger = workspace.json("report", "run", "--ledger")
        assert ledger["ok"] and ledger["problems"] == []
        assert [commit["step"] for commit in ledger["history"]] == list(range(1, job.steps + 1))
        assert [commit["digest"] for commit in ledger["history"][: len(sealed)]] == sealed

    def test_the_restored_model_and_optimizer_repeat_the_step(self, workspace, job, tmp_path):
        assert_step_5_is_repeated(workspace, tmp_path)

    def test_no_sample_is_lost_and_the_code_counts_as_proven(self, workspace, job):
        history = json.loads((workspace.run / "plugins/history.json").read_text())
        assert (history["proven"], history["lost"]) == (True, 0)

    def test_the_last_job_takes_over_the_kept_session(self, workspace, job):
        assert "reattach" in [event.get("phase") for event in events(workspace, "run")]


class TestPluginJob(ResumedJob):
    release = FIRST

    def test_the_plugins_work(self, workspace, job):
        samples = samples_of(workspace, job)
        visits = {(sample.prompt["epoch"], sample.prompt["index"]) for sample in samples}
        assert len(visits) == 4 * job.steps  # the source continued at its position
        assert all(index % 5 for _, index in visits)
        assert all(10 <= sample.reward <= 11 for sample in samples)
        assert 10 <= workspace.json("report", "run")["eval_reward"] <= 11
        assert (workspace.run / "reward-closed").exists()


class ResumedDataJob(ResumedJob):
    left_out = frozenset()
    """The rows that the release did not train on."""

    def test_the_data_continues_at_its_row_with_the_same_split(self, workspace, job):
        samples = samples_of(workspace, job)
        visits = {(s.prompt["epoch"], s.prompt["index"]): s.prompt["text"] for s in samples}
        assert len(visits) == 4 * job.steps
        rows = {(e, i): text for (e, i), text in visits.items() if i not in self.left_out}
        first, *later = ({i: text for (e, i), text in rows.items() if e == n} for n in range(3))
        assert later == [first, first]  # the release was killed in the second epoch
        assert all(10 <= sample.reward <= 11 for sample in samples)

    def test_evaluations_and_the_best_export_continue(self, workspace, job):
        records = [json.loads(file.read_text()) for file in workspace.run.glob("eval/*.json")]
        assert len({tuple(a["prompt"] for a in record["answers"]) for record in records}) == 1
        rewards = {record["step"]: record["reward/mean"] for record in records}
        assert [event["step"] for event in events(workspace, "eval")][:3] == [0, 4, 8]
        assert workspace.metrics()[-1]["eval/reward/initial"] == rewards[0]
        assert rewards[exported_step(workspace, "export_best")] == max(rewards.values())
        assert exported_step(workspace, "export") == job.steps


class TestDataJob(ResumedDataJob):
    release = SECOND
    left_out = frozenset({6})
    test_the_restored_model_and_optimizer_repeat_the_step = None  # see the test after this class

    @pytest.fixture(scope="class")
    @classmethod
    def sealed(cls, workspace):
        """Without the filter, the batches after the checkpoint are generated again."""
        return [dump_of(workspace, step).digest for step in range(1, 5)]

    @pytest.fixture(scope="class")
    @classmethod
    def job(cls, workspace, sealed):
        """The release had quarantined the prompt on which the filter crashes. Its user now removes
        that filter."""
        file = workspace.path / "job.toml"
        file.write_text(file.read_text().replace('filter = "reward:crash_on_one_prompt"', ""))
        return resume(workspace, "--recovery.allow_changes")

    def test_the_quarantined_prompt_is_trained(self, workspace, job):
        assert 6 in {sample.prompt["index"] for sample in samples_of(workspace, job)}
        assert [event["step"] for event in events(workspace, "discard")] == [4]


def test_a_filter_that_still_crashes_leaves_the_run_whole(tmp_path, tmp_path_factory):
    with Workspace(tmp_path, SECOND).restore() as workspace:
        workspace.start_job()
        assert workspace.exit_code() == 1 and "SIGABRT" in workspace.log(), workspace.log()
    ledger = workspace.json("report", "run", "--ledger")
    assert ledger["ok"] and ledger["tip"]["step"] == SECOND.sealed
    assert not events(workspace, "discard")
    assert_step_5_is_repeated(workspace, tmp_path_factory.mktemp("released"))


class TestEpisodeJob(ResumedDataJob):
    release = THIRD

    def test_episodes_continue_from_their_snapshots_with_their_replies(self, workspace, job):
        turns = read_lines(workspace.path / "turns.jsonl")
        held = [turn for turn in turns if turn["held"]]
        assert len(held) == 12
        for lost in held:  # only the step whose result was lost runs again
            steps = [turn["said"] for turn in turns if turn["id"] == lost["id"]]
            assert steps == [lost["said"][:1], lost["said"], lost["said"]]
        trained = {sample.prompt["answer"] for sample in dump_of(workspace, 6).samples()}
        assert {turn["answer"] for turn in held} <= trained
        assert workspace.json("report", "run", "--ledger")["dropped"] == {}

    def test_the_plugins_work(self, workspace, job):
        advantages = [sample.advantage for sample in dump_of(workspace, 7).samples()]
        assert min(advantages) == 0 < max(advantages)
        assert (workspace.path / "environment-closed").exists()

    def test_the_series_and_the_logs_continue(self, workspace, job, tmp_path):
        released = Workspace(tmp_path, THIRD).restore().run
        assert workspace.metrics()[-1]["eval/series"] == 0
        for name in ("transcripts.jsonl", "events.recent/1.jsonl"):
            before, after = (
                [line["wall_s"] for line in read_lines(run / name)]
                for run in (released, workspace.run)
            )
            assert after[: len(before)] == before != after


class TestAgentJob(ResumedDataJob):
    release = FOURTH

    def test_episodes_continue_with_the_replies_of_both_rows(self, workspace, job):
        held = Counter(tuple(turn["said"]) for turn in read_lines(workspace.path / "turns.jsonl"))
        replays = [e["data"] for e in events(workspace, "partial") if e.get("phase") == "recover"]
        assert [(e["recovery"], e["turns"]) for e in replays[:12]] == [("replay", 1)] * 12
        groups = {sample.group_id for sample in dump_of(workspace, 6).samples()}
        trained = Counter(
            tuple(row["messages"][0]["content"] for row in episode["rows"])
            for episode in read_lines(workspace.run / "transcripts.jsonl")
            if episode["group"] in groups
        )
        assert held.total() == 12 and held <= trained
        assert workspace.json("report", "run", "--ledger")["dropped"] == {}

    def test_every_row_has_the_teachers_scores(self, workspace, job):
        samples = samples_of(workspace, job)
        assert [sample.row for sample in samples] == [0, 1] * 16 * job.steps
        for sample in samples:
            assert [logprob < 0 for logprob in sample.teacher_logprobs] == sample.mask

    def test_the_run_keeps_its_mirror(self, workspace, job, tmp_path):
        before, after = map(manifest_of, (unpack_mirror(tmp_path), workspace.path / "mirror"))
        assert (after["run"], after["step"]) == (before["run"], job.steps)


class ResumedScriptJob(ResumedDataJob):
    def test_a_row_keeps_its_text_and_the_tokens_of_its_images(self, workspace, job):
        samples = samples_of(workspace, job)
        released, later = samples[: 16 * self.release.sealed], samples[16 * self.release.sealed :]
        prompts = {s.prompt["index"]: (s.prompt["text"], s.prompt_ids) for s in released}
        for sample in later:
            assert (sample.prompt["text"], sample.prompt_ids) == prompts[sample.prompt["index"]]
        assert max(row["logprob_diff/mean"] for row in workspace.metrics()) < 1e-3

    def test_the_script_gives_the_same_rewards(self, workspace, job):
        for step in range(1, job.steps + 1):
            assert_rewards_are_the_scripts(self.release, dump_of(workspace, step))
        assert workspace.json("report", "run", "--ledger")["dropped"] == {}

    def test_the_unchanged_script_is_no_edit(self, workspace, job):
        assert "other code than" not in (workspace.path / "job.log").read_text()
        assert workspace.metrics()[-1]["eval/series"] == 0

    def test_the_responses_of_the_release_stay_beside_the_new_ones(self, workspace, job, tmp_path):
        released = Workspace(tmp_path, self.release).restore()
        every = ("samples", "run", "--regex", "", "--all")
        before, after = released.json(*every), workspace.json(*every)
        assert after[: 16 * 4] == before[: 16 * 4]
        assert Counter(each["step"] for each in after) == dict.fromkeys(range(1, job.steps + 1), 16)

    def test_the_run_keeps_its_mirror_and_its_lasting_checkpoints(self, workspace, job, tmp_path):
        released, mirror = unpack_mirror(tmp_path, self.release), workspace.path / "mirror"
        before, after = manifest_of(released), manifest_of(mirror)
        assert (after["run"], after["step"]) == (before["run"], job.steps)
        lasting = list(released.glob("lasting-*"))
        assert len(lasting) == 2
        for file in lasting:
            assert (mirror / file.name).read_bytes() == file.read_bytes()
        workspace.output("download", "mirror", "earlier", "--step", "2")


class TestScriptJob(ResumedScriptJob):
    release = FIFTH

    def test_trainers_keep_their_smaller_micro_batches(self, workspace, job):
        records = [json.loads(file.read_text()) for file in workspace.run.glob("memory/*.json")]
        tokens = min(record["micro_batch_tokens"] for record in records)
        warnings = [event["cause"] for event in events(workspace, "warn")]
        assert any(f"at most {tokens} tokens" in w and "earlier in this run" in w for w in warnings)


class TestSettingsJob(ResumedScriptJob):
    release = SIXTH


@pytest.mark.ci
class TestForkedScriptJob(ResumedScriptJob):
    release = SEVENTH


def test_the_script_resumes_its_killed_run_with_its_settings(tmp_path):
    """The run is of Python 3.11."""
    with Workspace(tmp_path, SIXTH).restore() as workspace:
        # The release's note of a final export, as if an earlier job had completed the run.
        note = {"attempt": "ca239173f4baed1e", "step": 4, "reason": "9c743c305b0dfed2"}
        (workspace.run / ".final_export.json").write_text(json.dumps(note) + "\n")
        workspace.start_job("--training.steps", 7)
        assert workspace.exit_code() == 0, workspace.log()
    for step in range(1, 8):
        assert_rewards_are_the_scripts(SIXTH, dump_of(workspace, step))
    ledger = workspace.json("report", "run", "--ledger")
    assert (ledger["ok"], ledger["problems"], ledger["dropped"]) == (True, [], {})
    assert workspace.metrics()[-1]["eval/series"] == 0 and not events(workspace, "discard")
    assert exported_step(workspace, "export") == 7


@pytest.mark.parametrize("release", [FIFTH, SIXTH], ids=str)
def test_the_script_repeats_the_last_evaluation_of_its_run(tmp_path, release):
    killed = Workspace(tmp_path, release).restore()
    refused = killed.command("eval", "run", "--samples", "1")
    assert refused.returncode == 2 and "script again" in refused.stderr, refused.stderr
    script, call = tmp_path / release.script, 'torchtitan_rl_ft.run("job.toml", keys | objects)'
    evaluate = call.replace("run(", "evaluate(")[:-1] + ', step=4, split="held-out", samples=1)'
    script.write_text(
        script.read_text().replace(f"{call}.exit_code", f"print(json.dumps({evaluate}))")
    )
    with killed:
        killed.start_job()
        assert killed.exit_code() == 0, killed.log()
    scored = json.loads((tmp_path / "job.log").read_text().splitlines()[-1])
    stored = json.loads((killed.run / "eval/step-4.json").read_text())
    assert (scored["step"], scored["prompts"]) == (4, stored["prompts"])
    for name in scores(release, row=0, first_token=0).keys() - {"colour"}:  # which reads the reply
        assert scored[f"rewards/{name}/mean"] == pytest.approx(stored[f"rewards/{name}/mean"])
