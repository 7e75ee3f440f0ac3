"""No job gets another's result, and none trains on the scores of another reward."""

import asyncio
import contextlib
import json
import shutil
import stat
from pathlib import Path

import numpy as np
import pytest
from data_files import jsonl, sums, write
from upgrade import harness
from upgrade.releases import FIRST

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.log import EventList, EventLog, Kind
from torchtitan_rl_ft.base.run_folder import CALLER_ENV, CALLER_ID_ENV, RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job import experiment, rescoring, run_lock, setup
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.job.resuming import Resume, step_to_compare
from torchtitan_rl_ft.job.roles import supervisor
from torchtitan_rl_ft.job.rollout_failures import noting_failed_code
from torchtitan_rl_ft.journal.episode_turns import TurnRow
from torchtitan_rl_ft.journal.samples import SampleChunk
from torchtitan_rl_ft.journal.store import Journal, NewGroup
from torchtitan_rl_ft.rollout.outdated_samples import reissue_outdated
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.plugins.sources import used_mark, written_mark
from torchtitan_rl_ft.task.rewards.weighted import open_rewards

ALLOW = "--recovery.allow_changes"
SAVED, SEALED = 4, FIRST.sealed
COMPLETE = f"--training.steps={SAVED}"
SORTING = "torchtitan_rl_ft.rollout.tasks.sorting"


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    """A killed run, which `job.toml` and its reward have trained."""
    (task := tmp_path / "task").mkdir()
    monkeypatch.chdir(task)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.syspath_prepend(harness.PLUGIN)
    monkeypatch.setattr(supervisor, "run_job", lambda *_, **__: 0)
    harness.unpack(task)
    edit("job.toml", f"{SORTING}:SortDigits", "released_plugin:Questions")
    edit("job.toml", f"{SORTING}:reward", "reward.py:score?url=http://a/v1/score")
    Path("reward.py").write_text("import base\ndef score(completions, **_): ...")
    Path("base.py").write_text("BASE = 0")
    Path("rules.py").write_text("RULES = 0")
    Path("run/journal").rename("journal")
    Path("run/checkpoint").rename("checkpoint")
    setup._record(configured())
    shutil.copytree("journal", "run/journal", dirs_exist_ok=True)
    Path("checkpoint").rename("run/checkpoint")


def configured(*keys, file="job.toml"):
    usual = "--job.dump_folder=run", "--rollout.engines=1", "--rollout.weight_transport=disk"
    return resolve([f"--job.config_file={file}", *usual, "--training.steps=9", *keys])


def resume(*keys, **file):
    assert supervisor.main(configured(*keys, **file)) == 0


def refusal(*keys, **file):
    before = {path: path.read_bytes() for path in Path("run").rglob("*.json")}
    with pytest.raises(ConfigError) as error:
        resume(*keys, **file)
    assert before == {path: path.read_bytes() for path in Path("run").rglob("*.json")}
    (problem,) = error.value.problems
    assert "job.dump_folder" in problem
    return problem


def edit(name, old, new):
    assert old in Path(name).read_text()
    Path(name).write_text(Path(name).read_text().replace(old, new))


def set_in_rl(line):
    edit("job.toml", "\n[rl]\n", f"\n[rl]\n{line}\n")


@contextlib.contextmanager
def journal_as_rollout_opens_it():
    with Journal.open(Path("run/journal"), events=EventList()) as journal:
        reissue_outdated(journal, Resolved.read("run"))
        yield journal
        assert not journal.audit().problems


def sealed():
    with journal_as_rollout_opens_it() as journal:
        return len(journal.plan)


REWARDS = {
    "code": lambda: edit("reward.py", "...", "return 1"),
    "import": lambda: edit("base.py", "0", "1"),
    "option": lambda: edit("job.toml", "//a/", "//b/"),
    "weight": lambda: set_in_rl("reward_weights = [2]"),
    "penalty": lambda: set_in_rl("overlong_buffer_tokens = 1"),
}


@pytest.mark.parametrize("change", REWARDS)
def test_no_score_of_another_reward_stays(change):
    with journal_as_rollout_opens_it() as journal:
        scored, reply, turn = journal.issue(list(map(NewGroup, "abc")), journal.cursor())
        journal.accept(scored, {"sample_offsets": np.array([0, 5, 10])})
        journal.keep_partials({reply: [SampleChunk(0, 0, [1], [-1.0], [1])]})
        journal.keep_turns([(turn, 0, TurnRow(0, b"{}"))])
    (result := Path("run/plugins/steps/1-0")).parent.mkdir(parents=True)
    result.touch()
    resume()
    assert sealed() == SEALED > SAVED
    REWARDS[change]()
    assert "is complete" in refusal(COMPLETE)
    problem = refusal()
    assert "another reward" in problem and "--to-step 0" in problem and ALLOW[2:] in problem
    resume(ALLOW)
    resume()  # the first may be killed before its rollout role starts
    with journal_as_rollout_opens_it() as journal:
        assert journal.tip.step == len(journal.plan) == SAVED
        assert not (journal.accepted() or journal.partial(reply) or journal.turns(turn))
        assert not result.exists()
        (new,) = journal.issue([NewGroup("d")], journal.cursor())
        journal.accept(new, {"sample_offsets": np.array([0, 5, 10])})
    resume()
    with journal_as_rollout_opens_it() as journal:
        assert len(journal.accepted()) == 1


@pytest.mark.parametrize("change", ["function", "option", "code"])
def test_no_score_of_a_sets_earlier_reward_stays(change):
    write(Path("data.jsonl"), jsonl(*sums(40)))
    Path("own.py").write_text("def score(completions, **_): ...\nother = score")
    edit("job.toml", "released_plugin:Questions", "")
    with open("job.toml", "a") as file:
        file.write('[[data.sets]]\nname = "a"\npath = "data.jsonl"\nreward = "own.py:score?n=1"\n')
    Path("run/journal").rename("mixed")
    Path("run/checkpoint").rename("checkpoint")
    setup._record(configured())
    shutil.copy("run/journal/experiments.json", "mixed")
    shutil.copytree("mixed", "run/journal", dirs_exist_ok=True)
    Path("checkpoint").rename("run/checkpoint")
    with opened(configured()) as inputs, journal_as_rollout_opens_it() as journal:
        (scored,) = journal.issue([NewGroup("a")], inputs.dataset.state_dict())
        journal.accept(scored, {"sample_offsets": np.array([0, 5, 10])})
    resume()
    assert sealed() == SEALED
    edits = {
        "function": ("job.toml", "own.py:score", "own.py:other"),
        "option": ("job.toml", "n=1", "n=2"),
        "code": ("own.py", "...", "return 1"),
    }
    edit(*edits[change])
    assert "is complete" in refusal(COMPLETE) and "another reward" in refusal()
    resume(ALLOW)
    with journal_as_rollout_opens_it() as journal:
        assert len(journal.plan) == SAVED and not journal.accepted()


def test_another_reward_may_start_over():
    REWARDS["code"]()
    assert cli.main(["rollback", "run", "--to-step=0", "--yes"]) == 0
    resume()
    assert sealed() == 0


def test_the_reward_of_the_checkpoint_may_return():
    REWARDS["code"]()
    resume(ALLOW)
    edit("reward.py", "return 1", "...")
    resume()


def test_a_reward_that_was_allowed_to_evaluate_may_not_train():
    REWARDS["code"]()
    resume(COMPLETE, ALLOW)
    assert "another reward" in refusal()
    resume(ALLOW)
    resume()


def fail_in(call):
    with pytest.raises(Exception), noting_failed_code(configured()):  # noqa: B017
        call()


def keep_failing(spec="reward.py:score"):
    error = CallsKeepFailing("it failed on row 1", [f"{Path.cwd()}/{spec}"], may_pass=True)
    raise ConfigError(str(error)) from error


@pytest.mark.parametrize("change", ["code", "import"])
def test_the_code_in_which_the_last_job_failed_may_be_mended_once(change):
    fail_in(keep_failing)
    assert "another reward" in refusal("--rl.reward_weights=[2]")
    REWARDS[change]()
    resume("--environment.error_reward=0")
    assert sealed() == SAVED
    resume("--environment.error_reward=0")
    Path("base.py").write_text("BASE = 2")
    assert "another reward" in refusal("--environment.error_reward=0")


def test_a_failure_excuses_no_other_code():
    Path("rules.py").write_text("def score(completions, **_): 1 / 0")
    edit("job.toml", "reward.py:score?url=http://a/v1/score", "reward.py:score,rules.py:score")
    resume(ALLOW)
    REWARDS["code"]()
    fail_in(lambda: keep_failing("rules.py:score"))
    assert "reward.py" in refusal()
    fail_in(lambda: exec(compile("1 / 0", f"{Path.cwd()}/reward.py", "exec")))  # as a data source
    resume()


def test_a_worker_tells_which_plugin_it_cannot_load():
    Path("rules.py").write_text("raise ValueError('not like reward.py:score')")
    edit("job.toml", "reward.py:score?url=http://a/v1/score", "reward.py:score,rules.py:score")
    resume(ALLOW)
    with opened(job := configured()) as inputs:
        fail_in(lambda: asyncio.run(open_rewards(job, inputs.context, print)))
    assert {*experiment.history(job)[-1].failed} == {__file__, f"{Path.cwd()}/rules.py"}


def test_a_failure_that_a_restart_has_cured_excuses_nothing():
    fail_in(keep_failing)
    with noting_failed_code(configured()):
        REWARDS["code"]()
    assert "another reward" in refusal()


def test_the_supervisor_scores_only_a_complete_run_again(monkeypatch):
    monkeypatch.setattr(rescoring, "changed_reward", lambda job, step: f"at step {step}")
    assert f"another reward: at step {SAVED}" in refusal(COMPLETE)
    resume(COMPLETE, ALLOW)
    resume()


def log_event(kind, **fields):
    with contextlib.closing(EventLog(RunFolder("run").events, run="r", role="s", name="s")) as log:
        log.emit(kind, **fields)


def end_job(exit_code, cause="stopped by SIGINT"):
    log_event(Kind.RUN, phase="end", cause=cause, exit_code=exit_code)


def test_a_resume_that_a_scheduler_may_have_started_compares_no_scores():
    def compares():
        return {Resume(configured()).step_to_compare(), step_to_compare(configured())} == {SEALED}

    resume()
    assert not step_to_compare(configured())  # the last job was killed
    for exit_code in 1, 4, 75, 130:
        end_job(exit_code, "stopped by SIGTERM")
        assert not step_to_compare(configured()) and not Resume(configured()).step_to_compare()
    for exit_code in 2, 3, 130:
        end_job(exit_code)
        assert compares()
        end_job(1)  # this job may not have come to compare them
        assert compares()
        log_event(Kind.COMMIT, step=SAVED + 1)
        assert not step_to_compare(configured())


def test_an_unfinished_run_is_compared_only_with_batches_of_its_own_reward():
    end_job(130)
    assert Resume(configured()).step_to_compare() == SEALED
    assert not Resume(configured("--rl.check_reward=false")).step_to_compare()
    resume()
    assert step_to_compare(configured()) == SEALED and not step_to_compare(configured(COMPLETE))
    fail_in(keep_failing)
    REWARDS["code"]()
    assert not Resume(configured()).step_to_compare()
    resume()
    assert not step_to_compare(configured())  # the journal still has the old batches
    assert sealed() == SAVED and not step_to_compare(configured())


def test_a_kill_during_the_discard_repeats_it(monkeypatch):
    REWARDS["code"]()
    resume(ALLOW)
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(Journal, "finish_order", lambda *_: 1 / 0)
        sealed()
    assert sealed() == SAVED


def test_an_edit_is_found_without_the_inputs_which_no_mirror_has():
    shutil.rmtree("run/inputs")
    resume(COMPLETE)
    shutil.rmtree("run/inputs")
    REWARDS["import"]()
    assert "version of" in refusal(COMPLETE) and "version of" in refusal()
    resume(ALLOW)
    assert sealed() == SAVED


def test_a_file_counts_if_a_job_has_imported_it_but_not_if_it_has_written_it():
    inputs = RunFolder("run").latest_inputs()
    written_mark("base.py", inputs).touch()
    used_mark("rules.py", inputs).touch()
    edit("base.py", "0", "1")
    edit("rules.py", "0", "1")
    assert "rules.py" in (problem := refusal(COMPLETE)) and "base.py" not in problem
    edit("rules.py", "1", "0")
    resume()
    assert sealed() == SEALED


def test_a_job_that_has_imported_fewer_files_has_the_same_reward():
    for names in (["rules.py", "more.py"], ["rules.py"]):
        Path("more.py").write_text("MORE = 0")
        resume()
        for name in names:
            used_mark(name, RunFolder("run").latest_inputs()).touch()
    edit("rules.py", "0", "1")
    assert "rules.py" in refusal()
    edit("rules.py", "1", "0")
    resume()


def test_the_objects_and_variables_of_a_script_count(monkeypatch):
    def script(stub, value):
        index = {"sources": {"f": f"# {stub}"}, "values": {"__main__:f": {"m.SCALE": value}}}
        monkeypatch.setattr(objects, "index", lambda: index)
        return "--rl.reward=__main__:f"

    resume(script("a", "1"), ALLOW)
    edit("run/journal/experiments.json", f'"after_step":{SAVED}', '"after_step":1')
    resume(script("a", "1"), COMPLETE)
    assert "__main__:f" in refusal(script("b", "1"), COMPLETE)
    assert "m.SCALE" in refusal(script("a", "2"), COMPLETE)


def test_batches_that_a_rollback_keeps_are_scored_again():
    REWARDS["code"]()
    resume(ALLOW)
    Path("run/journal/resume.json").unlink()  # as if the reward had changed after the last batch
    edit("run/journal/experiments.json", f'"after_step":{SAVED}', f'"after_step":{SEALED}')
    assert cli.main(["rollback", "run", f"--to-step={SAVED + 1}", "--yes"]) == 0
    assert sealed() == SAVED + 1
    resume(ALLOW)
    assert sealed() == SAVED


def test_a_complete_run_answers_only_the_job_that_trained_it(capsys):
    resume(COMPLETE, "--checkpoint.interval=77", "--rl.max_dropped_batches=5")
    said = capsys.readouterr().err
    assert "trains nothing" in said and "warning" not in said
    for allow in ([], [ALLOW]):
        assert "optimizer.beta2 = 0.5 (was 0.95)" in refusal(
            COMPLETE, "--optimizer.beta2=0.5", *allow
        )
    resume("--optimizer.beta2=0.5")  # it ends before its first step
    assert sealed() == SEALED
    assert "optimizer.beta2" in refusal(COMPLETE, "--optimizer.beta2=0.5")
    REWARDS["code"]()
    resume(COMPLETE, ALLOW)


def test_a_time_limit_counts_only_if_it_decides_a_score():
    keys = {key.path for key in load_schema().all_keys() if key.shapes_learning}
    assert "rl.code_time_s" in keys and "rl.reward_timeout_s" not in keys


def test_a_run_that_has_ended_without_a_last_checkpoint_is_complete():
    end_job(0, "complete")
    assert "is complete" in refusal("--optimizer.beta2=0.5")
    resume("--optimizer.beta2=0.5", "--training.steps=10")


def test_a_run_that_was_rolled_back_is_not_complete():
    end_job(0, "complete")
    REWARDS["code"]()
    assert "is complete" in refusal()
    assert cli.main(["rollback", "run", f"--to-step={SAVED}", "--yes"]) == 0
    assert "is complete" not in refusal()
    resume(ALLOW)


def test_a_sweep_does_not_continue_from_a_run_that_has_stopped():
    resume("--optimizer.lr=0.1")
    assert ALLOW[2:] in refusal("--optimizer.lr=0.2")
    resume("--optimizer.lr=0.1", "--training.steps=20")
    resume("--optimizer.lr=0.2", ALLOW)
    resume("--optimizer.lr=0.2", "--rl.reward_weights=[2]", ALLOW)
    assert "another reward" in refusal("--optimizer.lr=0.2", "--rl.reward_weights=[3]")


@pytest.mark.parametrize("change", [*REWARDS.values(), lambda: set_in_rl("entropy_coef = 0.1")])
def test_a_scripts_next_experiment_does_not_continue_one_that_has_stopped(change, monkeypatch):
    monkeypatch.setenv(CALLER_ID_ENV, "first")
    resume()
    resume("--training.steps=20")
    assert "optimizer.beta2" in refusal("--optimizer.beta2=0.5")
    change()
    assert ALLOW[2:] in refusal("--training.steps=30")
    monkeypatch.setenv(CALLER_ID_ENV, "second")  # the user has made the edit
    resume(*[ALLOW] * (change in REWARDS.values()))


def test_a_script_may_train_its_complete_run_on_with_another_reward(monkeypatch):
    monkeypatch.setenv(CALLER_ID_ENV, "first")
    resume(COMPLETE)
    REWARDS["code"]()
    assert "another reward" in refusal()
    resume(ALLOW)
    assert sealed() == SAVED


def test_the_run_of_another_job_file_is_refused():
    shutil.copytree(".", "../other", ignore=shutil.ignore_patterns("run"))
    resume(file="../other/job.toml")  # the same job
    resume()
    edit("../other/base.py", "0", "1")
    assert f"another job, {Path.cwd()}/job.toml" in refusal(file="../other/job.toml")
    resume(ALLOW, file="../other/job.toml")


def test_two_files_that_name_one_run_folder_are_two_jobs():
    edit("job.toml", "./outputs/rl_ft_debug", "run")
    shutil.copy("job.toml", "b.toml")
    with pytest.raises(ConfigError, match="another job, .*job.toml"):
        supervisor.main(resolve(["--job.config_file=b.toml", "--training.steps=9"]))
    Path("job.toml").unlink()
    resume(file="b.toml")


def test_the_run_of_another_script_is_refused(monkeypatch):
    monkeypatch.setenv(CALLER_ENV, "/a.py")
    resume()
    monkeypatch.setenv(CALLER_ENV, "/b.py")
    assert "another job, /a.py" in refusal("--rl.reward_weights=[2]")


@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
def test_a_checkout_may_move_with_its_run(move, monkeypatch, tmp_path):
    monkeypatch.chdir(move(tmp_path / "task", tmp_path / "moved"))
    resume(COMPLETE)
    assert sealed() == SEALED
    monkeypatch.chdir(move(tmp_path / "moved", tmp_path / "again"))
    set_in_rl("entropy_coef = 0.1")
    resume()


def test_the_note_holds_no_value_and_does_not_grow_with_each_start(monkeypatch):
    for execution in "ab":
        monkeypatch.setenv(CALLER_ID_ENV, execution)
        resume()
    assert "http://a" not in (text := Path("run/journal/experiments.json").read_text())
    assert len(json.loads(text)) == 1


def test_only_its_owner_can_read_a_new_run_folder():
    for name in ("empty", "used", "used/data"):
        Path(name).mkdir()
        Path(name).chmod(0o755)
    for name, mode in {"a/new": 0o700, "empty": 0o700, "used": 0o755}.items():
        with run_lock.exclusive(RunFolder(name)):
            assert stat.S_IMODE(Path(name).stat().st_mode) == mode
    assert cli.main(["rollback", "run", f"--to-step={SAVED}", "--into=copy"]) == 0
    assert stat.S_IMODE(Path("copy").stat().st_mode) == 0o700
    assert Path("copy/journal/experiments.json").exists()
