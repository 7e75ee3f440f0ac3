"""The upgrade of a run folder: who applies it, what it keeps, and what a kill leaves."""

import dataclasses
import gzip
import itertools
import json
import os
import shutil
import signal
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.run_format import FORMAT
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.cli.commands.target import CommandTarget
from torchtitan_rl_ft.config.derived.plugin_spec import BUILT_IN_REWARDS
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.markers import GROWS_WITH_MODEL
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.schema.retired import DELETED
from torchtitan_rl_ft.job import run_lock, setup
from torchtitan_rl_ft.job.mirror.restore import restore
from torchtitan_rl_ft.job.preflight import runner
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.job.upgrade import tables
from torchtitan_rl_ft.job.upgrade.configuration import KEPT
from torchtitan_rl_ft.job.upgrade.folder import upgrade
from torchtitan_rl_ft.job.upgrade.names import translated
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.rollout import settings
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.rollout.evaluation.series import series_of
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt

from .harness import PLUGIN, read_lines, unpack_mirror
from .in_process import InProcessWorkspace
from .releases import BEFORE_FORMATS, FIFTH, FIRST, FOURTH, RELEASES, SECOND, SEVENTH, SIXTH, THIRD

MATH = "torchtitan_rl_ft.rollout.tasks.math"


def of(*releases):
    return pytest.mark.parametrize("killed", releases, indirect=True, ids=str)


@pytest.fixture(params=RELEASES, ids=str)
def killed(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    with patch.dict(os.environ):  # a command changes it
        yield InProcessWorkspace(tmp_path, request.param).restore()


def content(run):
    """Without the files that a killed write leaves, and those of SQLite's readers."""
    ignored = (".", "journal.sqlite-")
    found = (path for path in run.rglob("*") if not path.name.startswith(ignored))
    return {str(path.relative_to(run)): path.read_bytes() for path in found if path.is_file()}


def stored(run):
    return json.loads((run / "config.resolved.json").read_text())


def edit(run, changes, **fields):
    """`changes` has the value and the origin of each key."""
    data = stored(run) | fields
    for path, (value, origin) in changes.items():
        section, _, key = path.partition(".")
        data["values"][section][key], data["origins"][path] = value, origin
    (run / "config.resolved.json").write_text(json.dumps(data))


def next_job(*keys):
    return resolve(["--job.dump_folder=run", *keys])


class Killed(BaseException):
    pass


@of(*BEFORE_FORMATS)
def test_a_kill_at_any_write_loses_nothing(killed, monkeypatch):
    """Every write ends with a rename, so this stops before and after each one."""
    (killed.run / "wandb").mkdir()
    (killed.run / "wandb/.written.json").touch()
    original = shutil.copytree(killed.run, killed.path / "original", symlinks=True)
    run, before, replace = RunFolder(killed.run), Resolved.read(killed.run), os.replace
    upgrade(run)
    whole = content(killed.run)
    assert stored(killed.run)["format"] == FORMAT and Resolved.read(killed.run) == before
    assert content(original).keys() <= whole.keys()

    for point in itertools.count():
        shutil.rmtree(killed.run)
        shutil.copytree(original, killed.run, symlinks=True)
        passed = itertools.count()

        def replace_or_die(source, target, point=point, passed=passed):
            for act in (lambda: None, lambda: replace(source, target)):
                act()
                if next(passed) == point:
                    raise Killed(Path(target).name)

        with monkeypatch.context() as dying:
            dying.setattr(os, "replace", replace_or_die)
            try:
                upgrade(run)
                break
            except Killed as e:
                is_last = point % 2 and e.args == ("config.resolved.json",)
        assert ("format" in stored(killed.run)) == bool(is_last)
        assert Resolved.read(killed.run) == before
        upgrade(run)
        assert content(killed.run) == whole and (killed.run / "wandb/.id_salt").exists()
    assert point >= 4 and audit(killed.run / "journal").problems == []


@of(SEVENTH)
@pytest.mark.parametrize("agent", ["", "some.module:play"])
def test_only_a_run_with_an_agent_keeps_holding_out_by_row(killed, agent):
    edit(killed.run, {"environment.agent": (agent, "command line")})
    for _ in range(2):  # the first resume replaces the stored configuration
        job = next_job("--data.path=rows", f"--environment.agent={agent}")
        assert job.get("data.hold_out_by_row") == bool(agent)
        job.write()


@of(SEVENTH)
def test_a_run_of_format_2_gets_one_write_and_no_guesses(killed):
    before, job = content(killed.run), Resolved.read(killed.run)
    assert stored(killed.run)["format"] == 2
    upgrade(RunFolder(killed.run))
    changed = {name for name, _ in before.items() ^ content(killed.run).items()}
    assert changed == {"config.resolved.json"}
    assert stored(killed.run)["format"] == FORMAT and Resolved.read(killed.run) == job
    job = next_job("--data.path=rows")
    assert not job.get("data.lenient") and not job.get("data.guess_text")


def test_a_second_upgrade_changes_nothing(killed):
    """Also if an earlier release has written the configuration again."""
    config = (killed.run / "config.resolved.json").read_bytes()
    upgrade(RunFolder(killed.run))
    whole = content(killed.run)
    for _ in range(2):
        upgrade(RunFolder(killed.run))
        assert content(killed.run) == whole
        (killed.run / "config.resolved.json").write_bytes(config)


def test_commands_that_read_leave_the_folder_untouched(killed):
    before = content(killed.run)
    for command in (["status"], ["report"], ["report", "--ledger"]):
        killed.output(*command, "run")
    assert killed.command("samples", "run").returncode == 2 * (killed.release is FIRST)
    assert cli.main(["rollback", "run", "--to-step", "4", "--dry-run"]) == 0
    assert content(killed.run) == before


@pytest.mark.extended
@pytest.mark.timeout(300)  # it imports torch
def test_an_export_leaves_the_folder_untouched(killed):
    before = content(killed.run)
    assert cli.main(["export", "run", "exported"]) == 0
    assert json.loads((killed.path / "exported/export.json").read_text())["step"] == 4
    assert content(killed.run) == before


@of(*RELEASES[1:])
def test_an_upgraded_run_has_its_own_prompts(killed):
    upgrade(RunFolder(killed.run))
    job = Resolved.read(killed.run)
    model = killed.path / "model"
    context = PluginContext(job.get("rl.seed"), settings.load_codec(job, model).tokenizer, model)
    source = open_source(job.sections, context)
    source.load_state_dict(json.loads(StoredRun(killed.run / "journal").cursor()))
    rows = {prompt.index: prompt.text for prompt in source.training_prompts()}
    for step in range(1, 6):
        for sample in load_dump(killed.run / f"rollouts/{step}.safetensors").samples():
            assert rows[sample.prompt["index"]] == sample.prompt["text"]
    held_out = source.held_out(100)
    answers = json.loads((killed.run / "eval.json").read_text())["answers"]
    assert {prompt.answer for prompt in held_out} == {each["answer"] for each in answers}
    if not killed.release.script:  # its objects belong to the digest; a real job tests that
        assert [series_of(job, held_out), series_of(job, held_out[1:])] == [0, 1]


@of(*BEFORE_FORMATS[1:])
def test_the_guesses_become_keys_that_last(killed):
    images = {FIFTH: "all", SIXTH: "auto"}.get(killed.release, "none")
    for _ in range(2):  # the first resume replaces the stored configuration
        job = next_job("--data.path=rows")
        assert job.get("data.images") == images
        assert job.get("data.lenient")
        assert job.get("environment.lenient") == (killed.release is FOURTH)  # it has an agent
        assert job.get("data.guess_text")
        job.write()


@of(SECOND, SIXTH)
def test_a_run_keeps_what_it_left_out_by_default(killed):
    unset = {"rollout.max_prompt_tokens": (16, "default with data.path")}
    edit(killed.run, unset | {"rl.eval_prompts": (100, "default")})
    edit(killed.run, {"data.eval_path": ("test.jsonl", "command line")})
    job = next_job("--data.path=rows", "--data.eval_path=test.jsonl")
    assert (job.get("rl.eval_prompts"), job.get("rollout.drop_long_prompts")) == (100, True)


@of(SECOND)
def test_a_journal_that_cannot_be_read_stops_the_upgrade(killed):
    (killed.run / "journal/journal.sqlite").write_bytes(b"damaged" * 1000)
    with pytest.raises(ConfigError, match="cannot read .*journal.sqlite"):
        upgrade(RunFolder(killed.run))
    assert "format" not in stored(killed.run)


@of(FIFTH)
def test_every_group_keeps_the_memory_savings_of_all(killed):
    first, second = sorted(killed.run.glob("memory/*.json"))
    first.write_text('{"micro_batch_tokens": 0, "full_checkpointing": true}')
    upgrade(RunFolder(killed.run))
    savings = {"micro_batch_tokens": 47, "full_checkpointing": True}
    for group, file in enumerate((first, second)):
        found = json.loads((killed.run / "memory/trainers" / file.name).read_text())
        assert found == savings | {"group": f"trainer-{group}"}


@of(FOURTH)
def test_a_key_that_was_never_set_keeps_its_value_unless_that_is_unsafe(killed):
    kept, safe = "environment.outage_timeout_s", "rl.reward_workers"
    edit(killed.run, {safe: (8, "default")})
    for _ in range(2):
        job = next_job()
        assert (job.get(kept), job.origins[kept].source) == (300, Source.KEPT)
        assert job.get(safe) == load_schema().find(safe).default != 8
        job.write()
    next_job(f"--{kept}=5").write()
    assert next_job().origins[kept].is_default


@of(FOURTH)
def test_a_value_of_the_user_is_not_replaced_by_a_safe_default(killed):
    edit(killed.run, {"rl.reward_workers": (8, "job.toml:3")})
    assert Resolved.read(killed.run).get("rl.reward_workers") == 8


@of(SIXTH)
def test_a_limit_that_grew_with_the_model_still_grows(killed):
    edit(killed.run, {"weights.stall_timeout_s": (20.0, "command line")})
    job = next_job("--weights.stall_timeout_s=20")
    assert not any(map(job.is_set, load_schema().marked(GROWS_WITH_MODEL)))


RESTARTS, ENGINE_STARTS = "recovery.role_max_restarts", "rollout.engine_max_restarts"


@of(SIXTH)
@pytest.mark.parametrize(
    ("given", "merged"),
    [
        ({}, (3, 600)),
        ({ENGINE_STARTS: 10, "rollout.engine_restart_window_s": 60.0}, (9, 60)),
        ({ENGINE_STARTS: 10, "recovery.inprocess_max_restarts": 20}, (20, 600)),
        ({ENGINE_STARTS: 1}, (3, 600)),
        ({ENGINE_STARTS: 10, RESTARTS: 0}, (0, 600)),
    ],
)
def test_removed_restart_keys_are_merged(killed, given, merged):
    unset = {key: (3, "default") for key in (RESTARTS, ENGINE_STARTS)}
    edit(killed.run, unset | {key: (value, "command line") for key, value in given.items()})
    for job in (Resolved.read(killed.run), *[next_job()] * (RESTARTS not in given)):
        assert (job.get(RESTARTS), job.get("recovery.role_restart_window_s")) == merged


@of(SIXTH)
@pytest.mark.parametrize("origin", ["default", "command line"])
def test_a_run_now_saves_and_resumes_unless_the_user_said_no(killed, origin):
    off = {"auto_continue_train": False, "exit_signal_handler": False}
    off |= {"checkpoint_interval_in_mins": 0.0}
    edit(killed.run, {f"recovery.{key}": (value, origin) for key, value in off.items()})
    recovery = Resolved.read(killed.run).sections.recovery
    expected = [True, True, 10] if origin == "default" else list(off.values())
    assert [getattr(recovery, key) for key in off] == expected


@pytest.mark.parametrize(("saves", "signum"), [(False, signal.SIGTERM), (True, signal.SIGINT)])
@of(FIRST, SIXTH)
def test_stop_sends_the_signal_that_the_running_job_handles(killed, saves, signum):
    edit(killed.run, {"recovery.exit_signal_handler": (saves, "default")})
    assert CommandTarget.of("run").end_signal == signum
    assert CommandTarget.of_job(next_job()).end_signal == signum


@of(SIXTH)
def test_a_key_that_had_no_effect_gets_its_default(killed):
    edit(killed.run, {"checkpoint.load_step": (3, "command line")})
    job = Resolved.read(killed.run)
    assert job.get("checkpoint.load_step") == -1 and not job.given("checkpoint.load_step")


@of(SECOND)
def test_a_prompt_source_that_was_ignored_is_dropped(killed):
    edit(killed.run, {"rl.data_source": ("mine:Source", "command line")})
    job = Resolved.read(killed.run)
    assert job.get("data.path") and not job.is_set("rl.data_source")


@of(SIXTH)
def test_a_run_keeps_the_manual_layout_that_was_the_default(killed):
    edit(killed.run, {"job.layout": ("manual", "default")})
    assert (resolve([]).get("job.layout"), next_job().get("job.layout")) == ("auto", "manual")


def test_every_stored_key_exists_or_is_listed_as_deleted(killed):
    keys = {key.path for key in load_schema().all_keys()}
    assert stored(killed.run)["origins"].keys() <= keys | DELETED.keys()
    assert {*tables.ADDED, *tables.NEW_DEFAULTS, *(m.into for m in tables.MERGED.values())} <= keys
    assert tables.MERGED.keys() <= DELETED.keys()


@pytest.mark.parametrize(
    ("name", "todays"),
    [
        (f"{MATH}:MathReward?workers=2", "math"),
        (
            f"{MATH}:MathProblems?path=a",
            "torchtitan_rl_ft.job.upgrade.math_problems:MathProblems?path=a",
        ),
        (f"{MATH}:MathRewards", f"{MATH}:MathRewards"),
        ("torchtitan_rl_ft.rewards.judge:Judge", "torchtitan_rl_ft.task.rewards.judge:Judge"),
        ("reward.py:score?a=1", "reward.py:score?a=1"),
    ],
)
def test_moved_names(name, todays):
    assert translated(name) == todays


@of(SIXTH)
def test_a_series_continues_under_the_new_name_of_its_reward(killed):
    prompts, old = [Prompt("1+1", "2")], f"{MATH}:MathReward"
    (killed.run / "eval_series.json").write_text('{"digests": ["another"]}')
    assert series_of(Resolved.read(killed.run).with_choice("rl.reward", old, ""), prompts) == 1
    edit(killed.run, {"rl.reward": (old, "job.toml:3")})
    upgrade(RunFolder(killed.run))
    assert next_job().get("rl.reward") == "math"
    assert series_of(Resolved.read(killed.run), prompts) == 1


@of(SIXTH)
def test_a_series_continues_if_a_default_changes_and_a_reward_moves(killed, monkeypatch):
    prompts, key = [Prompt("1+1", "2")], "data.max_image_pixels"
    edit(killed.run, {"rl.reward": ("math", "job.toml:3"), key: (2**20, "default")})
    assert series_of(Resolved.read(killed.run), prompts) == 1
    changed = dataclasses.replace(load_schema().find(key), default=4096)
    monkeypatch.setitem(load_schema().sections["data"].keys, changed.name, changed)
    monkeypatch.setitem(BUILT_IN_REWARDS, "math", "torchtitan_rl_ft.scores.math:math")
    monkeypatch.setitem(tables.MOVED, "torchtitan_rl_ft.rewards", "torchtitan_rl_ft.scores")
    upgrade(RunFolder(killed.run))
    assert next_job().get(key) == 2**20
    assert series_of(Resolved.read(killed.run), prompts) == 1


def test_a_run_of_format_1_gets_only_new_names(killed):
    upgrade(RunFolder(killed.run))
    source = "torchtitan_rl_ft.{}upgrade.math_problems:MathProblems?path=a"
    edit(killed.run, {"rl.filter": (source.format("job."), str(KEPT))})
    expected = stored(killed.run)
    edit(killed.run, {"rl.filter": (source.format(""), str(KEPT))}, format=1)
    upgrade(RunFolder(killed.run))
    assert stored(killed.run) == expected


@of(FIRST, THIRD)
@pytest.mark.parametrize("into", [[], ["--into", "copy"]], ids=["in_place", "into"])
def test_a_rollback_upgrades_the_folder_that_it_writes(killed, into):
    assert cli.main(["rollback", "run", "--to-step", "4", "--yes", *into]) == 0
    assert ("format" in stored(killed.run)) == (not into)
    written = killed.path / "copy" if into else killed.run
    assert stored(written)["format"] == FORMAT and audit(written / "journal").problems == []
    assert read_lines(written / "metrics.jsonl")[-1]["step"] == 4


@pytest.mark.parametrize(
    ("release", "images"), [(FOURTH, "none"), (FIFTH, "all"), (SIXTH, "auto"), (SEVENTH, "auto")]
)
def test_a_download_is_upgraded(tmp_path, release, images):
    unpack_mirror(tmp_path, release)
    InProcessWorkspace(tmp_path, release).output("download", "mirror", "run")
    data = stored(tmp_path / "run")
    assert (data["format"], data["values"]["data"]["images"]) == (FORMAT, images)
    assert audit(tmp_path / "run/journal").problems == []


@of(FOURTH)
def test_an_empty_machine_reads_the_data_as_the_mirrors_run_did(killed):
    """Only a run of an earlier release finds that the file is compressed."""
    unpack_mirror(empty := killed.path / "empty")
    os.chdir(empty)
    data = Path("data.jsonl")
    data.write_bytes(gzip.compress(data.read_bytes()))

    def checked():
        job = next_job("--job.config_file=job.toml", "--recovery.auto_continue_train")
        start = Start(job, Command.RUN)
        for check in runner.selected(start):
            if check.name in ("mirror", "data"):
                assert [
                    each.text for each in runner.findings(start, check) if each.ok is False
                ] == []
        return start

    assert (first := checked()).downloads
    restore(first.job)
    assert not (second := checked()).downloads and second.job.get("data.guess_text")


@of(FIRST)
def test_a_role_that_is_started_by_hand_upgrades_only_under_the_lock(killed, monkeypatch):
    monkeypatch.setattr(setup, "UPGRADE_WAIT_S", 0)
    os.environ.update(killed.env)
    sys.path.append(str(PLUGIN))
    with (
        run_lock.exclusive(RunFolder(killed.run)),
        pytest.raises(ConfigError, match="is running in"),
    ):
        setup.join(Resolved.read(killed.run))
    assert "format" not in stored(killed.run)
    setup.join(Resolved.read(killed.run))
    assert stored(killed.run)["format"] == FORMAT


@of(SIXTH)
def test_a_newer_format_is_refused(killed, capsys):
    edit(killed.run, {}, format=FORMAT + 1)
    before = content(killed.run)
    for command in (
        "run job.toml --job.dump_folder run",
        "run --run-folder run",
        "check job.toml --job.dump_folder run",
        "rollback run --to-step 4",
        "export run out",
        *(f"{name} run" for name in ("status", "report", "samples", "eval")),
    ):
        assert cli.main(command.split()) == 2, command
        assert f"has format {FORMAT + 1}, and this version" in capsys.readouterr().err, command
    assert content(killed.run) == before
