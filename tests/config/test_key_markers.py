"""A key is declared at its field alone, and every property takes effect from there."""

from dataclasses import dataclass, make_dataclass
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Annotated

import pytest
from config_jobs import GOOD, job
from start_rules import check
from upgrade import harness
from upgrade.releases import FIRST

from torchtitan_rl_ft.cli.commands.key_help import explain_section
from torchtitan_rl_ft.config import markers as m
from torchtitan_rl_ft.config.derived.session_identity import differences, frozen
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.reference import tables
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.config.schema import keys
from torchtitan_rl_ft.config.sections import RLSection, Sections
from torchtitan_rl_ft.job.resuming import Resume, kept_session_warnings
from torchtitan_rl_ft.rollout.evaluation.series import series_of

TWICE_THE_HINTS = m.Computed("twice rl.hints", lambda job: 2 * job.get("rl.hints"))


@dataclass(kw_only=True)
class NextRL(RLSection):
    """`[rl]` with keys that no other code knows."""

    budget: Annotated[int, m.MUTABLE, m.Default(TWICE_THE_HINTS, m.Case.DATA)] = 0
    """Tokens for hints."""

    hints: Annotated[
        int,
        m.MUTABLE,
        m.READ_ONCE_BY_SERVING,
        m.SHAPES_SAMPLES,
        m.SHAPES_SCORES,
        m.Default(4, m.Case.DATA),
        m.GpuDefault(8, "GPUs have room"),
        m.Automatic(2, m.when("rl.loss", "tis")),
        m.Unused(m.when("rl.loss_norm", "sample")),
        m.Refused(m.when("rl.advantage_norm", "rloo")),
        m.Needs("rl.eval_prompts"),
    ] = 0
    """Hints per prompt."""

    hint_file: Annotated[str, m.DATA_PATH, m.REAL_PATH, m.FIXED, m.NO_CREDENTIALS] = ""
    """Their file."""

    attempt: Annotated[int, m.PER_START] = 0
    """Number of this start."""


@m.every_key(m.MUTABLE)
@dataclass
class Judge:
    """Another package's section."""

    function: Annotated[str, m.PLUGIN] | None = None
    """The judge."""

    model: Annotated[str, m.NODE_FOLDER] = ""
    """Its model."""


@pytest.fixture(autouse=True)
def declared(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(Sections.__annotations__, "rl", NextRL)
    keys.load_schema.cache_clear()
    yield
    keys.load_schema.cache_clear()


@pytest.fixture
def judge(monkeypatch):
    point = EntryPoint("judge", f"{__name__}:Judge", keys.ENTRY_POINT_GROUP)
    monkeypatch.setattr(keys, "entry_points", lambda group: [point])


def made(*argv):
    return job(Path(), GOOD, *argv)


def test_every_key_declares_whether_it_shapes_learning(monkeypatch):
    def undeclared():
        keys.load_schema.cache_clear()
        found = keys.load_schema().all_keys()
        return [key.name for key in found if sum(map(key.markers.count, m.EFFECTS)) != 1]

    assert undeclared() == ["budget", "hint_file", "attempt"]  # of NextRL
    assert keys.load_schema().find("rl.budget").shapes_learning
    monkeypatch.setitem(Sections.__annotations__, "rl", RLSection)
    assert undeclared() == [], "give each of these one marker of markers.EFFECTS"


def test_no_key_that_decides_scores_or_the_initial_weights_is_operational():
    flags = {m.SHAPES_SCORES, m.INITIAL_LOAD, m.SELECTS_MODEL, m.FIXED}
    found = (key for key in keys.load_schema().all_keys() if flags & {*key.markers})
    assert [key.path for key in found if not key.shapes_learning] == []


def test_defaults():
    on_gpus = made("--cluster.launcher=ray", "--model.hf_assets_path=.").on_nodes(with_gpus=True)
    for resolved, expected in (
        (made(), "0 (default)"),
        (made("--data.path=a.csv"), "4 (default with data.path)"),
        (made("--data.path=a.csv", "--rl.hints=1"), "1 (command line)"),
        (made("--rl.loss=tis"), '2 (automatic: rl.loss = "tis")'),
        (on_gpus, "8 (chosen at the start: GPUs have room)"),
    ):
        assert resolved.where("rl.hints") == f"rl.hints = {expected}"
    assert made("--data.path=a.csv").sections.rl.budget == 8


@pytest.mark.parametrize(
    ("other", "kind"),
    [
        ("rl.loss_norm=sample", "warnings"),
        ("rl.advantage_norm=rloo", "problems"),
        ("rl.eval_prompts=0", "problems"),
    ],
)
def test_a_key_that_does_not_apply_is_reported(other, kind):
    (text,) = getattr(check(made("--rl.hints=1", f"--{other}")), kind)
    assert f"rl.hints = 1 (command line) has no effect with {other.partition('=')[0]}" in text
    assert not getattr(check(made("--rl.hints=1")), kind)


def test_a_credential_is_refused_and_not_repeated():
    (text,) = check(made("--rl.hint_file=https://me:sesame@host/a")).problems
    assert "rl.hint_file" in text and "sesame" not in text


def test_paths_are_found(tmp_path, judge):
    (task := tmp_path / "task").mkdir()
    for name in ("hints.txt", "judge.py"):
        (task / name).touch()
    text = "[rl]\nhint_file = 'hints.txt'\n[judge]\nfunction = 'judge.py:f'\nmodel = 'task'"
    resolved = job(task, text, "--cluster.launcher=ray")
    assert resolved.get("rl.hint_file") == f"{task}/hints.txt"
    assert resolved.extra["judge"] == Judge(f"{task}/judge.py:f", str(task))
    (problem,) = check(made("--judge.function=gone.py:f")).problems
    assert "the file gone.py does not exist" in problem


def test_a_kept_session_refuses_only_unmarked_keys(judge):
    made().write()
    changed = made("--rl.hints=1", "--judge.model=a", "--rl.attempt=2")
    assert differences(frozen(made()), frozen(changed)) == ["rl.attempt was 0, is 2"]
    (warning,) = kept_session_warnings(changed)
    assert warning.startswith("rl.hints = 1")
    assert frozen(made("--rl.hint_file=a")) == frozen(made("--rl.hint_file=./a"))


def test_a_run_of_the_first_release_resumes(tmp_path):
    def resume(*argv):
        return Resume(resolve(["--job.config_file", *FIRST.job[1:], *argv]))

    assert Resolved.read(harness.unpack(tmp_path)).get("rl.hints") == 0
    changed = resume("--rl.hints=1", "--rl.attempt=2")
    changed.check()
    assert changed.changes() == ["rl.hints = 1 (was 0)"]
    assert "again, because of the change of rl.hints" in next(changed.consequences())
    with pytest.raises(ConfigError, match="cannot resume with rl.hint_file = 'a'"):
        resume("--rl.hint_file=a").check()


def test_the_series_of_an_older_run_lasts_until_the_key_changes(monkeypatch):
    with monkeypatch.context() as older:
        older.setitem(Sections.__annotations__, "rl", RLSection)
        assert series_of(made(), []) == 0
    keys.load_schema.cache_clear()
    assert [series_of(made(f"--rl.hints={n}"), []) for n in (0, 1)] == [0, 1]


def test_help_and_the_reference_show_the_properties(capsys, judge):
    explain_section("rl")
    explain_section("judge")
    said, page = capsys.readouterr().out, tables()
    assert f"Hints per prompt.\n    {m.MUTABLE.note}\n" in said
    assert "Default with data.path: twice rl.hints." in said
    assert f"Every key of [judge]:\n    {m.MUTABLE.note}\n" in said
    assert 'Hints per prompt. No effect with `rl.loss_norm` = "sample".' in page
    assert "| `rl.hints` | data.path | `4` |" in page
    assert "| A resume refuses a change. | `[rl]` `hint_file` |" in page


@pytest.mark.parametrize(
    ("marker", "message"),
    [
        (m.Needs("rl.sead"), "did you mean 'rl.seed'"),
        (m.Unused(m.when("rl.sead", 0)), "did you mean 'rl.seed'"),
        (m.Default("many", m.Case.DATA), "expected"),
    ],
)
def test_a_wrong_declaration_is_named(monkeypatch, marker, message):
    wrong = make_dataclass("Wrong", [("hints", Annotated[int, marker], 0)], bases=(RLSection,))
    monkeypatch.setitem(Sections.__annotations__, "rl", wrong)
    with pytest.raises(ConfigError, match=f"the declaration of rl.hints: .*{message}"):
        made()
