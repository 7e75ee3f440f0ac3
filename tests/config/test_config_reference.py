"""docs/reference/configuration.md and the tables of keys say what the code does."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from start_rules import check
from start_state_table import TABLE

from torchtitan_rl_ft.cli import main
from torchtitan_rl_ft.cli.commands.key_help import explain_section, list_keys
from torchtitan_rl_ft.config.listing import shown
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.loading.toml_file import shipped
from torchtitan_rl_ft.config.markdown import from_help
from torchtitan_rl_ft.config.markers import OnlyDefault
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.reference import tables
from torchtitan_rl_ft.config.registry import base_default
from torchtitan_rl_ft.config.resolve import resolve, resolve_overrides
from torchtitan_rl_ft.config.schema.keys import load_schema

PAGE = Path(__file__).parents[2] / "docs/reference/configuration.md"


def test_the_command_rewrites_only_the_tables_of_a_file(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("Before\n<!-- keys: begin -->stale<!-- keys: end -->\nAfter\n")
    subprocess.run([sys.executable, "-m", "torchtitan_rl_ft.config.reference", page], check=True)
    expected = f"Before\n<!-- keys: begin -->\n\n{tables()}\n\n<!-- keys: end -->\nAfter\n"
    assert page.read_text() == expected


def test_every_key_is_listed_with_the_default_that_a_job_gets(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    job, page = resolve(["--fault_tolerance.enable", "--job.no-use_gpus"]), tables()
    for key in load_schema().all_keys():
        section = page.partition(f"### [{key.section}]")[2].partition("\n#")[0]
        if not key.is_listed:
            is_shared = key.name in ("mode", "name")  # another section lists its own
            assert f"`{key.name}`" not in (section if is_shared else page)
            continue
        [default] = re.findall(rf"^\| `{key.name}`.*? \| (?:`(.*?)`)?", section, re.M)
        if job.origins[key.path].source in (Source.DEFAULT, Source.REGISTRY):
            assert default == shown(job.get(key.path)), key.path


def test_help_says_where_our_default_differs_from_torchtitans(capsys) -> None:
    explain_section("optimizer")
    said = capsys.readouterr().out
    assert "Learning rate.\n    Default in this package: 1e-06." in said
    assert said.count("Default in this package") == 1


def test_an_ignored_key_of_torchtitan_causes_a_warning(tmp_path, capsys) -> None:
    argv = ["--optimizer.eps=1e-3", "--optimizer.name=SGD"]
    assert main(["check", "--quick", "rl_ft.toml", f"--job.dump_folder={tmp_path}", *argv]) == 0
    said = capsys.readouterr().err
    assert re.search("warning: optimizer.eps = .* has no effect", said)


@pytest.mark.parametrize(
    "key", [key for key, _ in load_schema().markers(OnlyDefault)], ids=lambda key: key.path
)
def test_a_key_that_cannot_act_accepts_only_its_default(key) -> None:
    def problems(value):
        return check(resolve_overrides([Override(key.path, value)])).problems

    default = base_default(key)
    assert problems(default) == []
    [problem] = problems({"bool": not default, "int": 2, "list": [["a"]]}.get(key.type.base, "a"))
    assert problem.startswith(f"remove {key.path} = ")


def test_the_help_leaves_out_unlisted_keys(capsys) -> None:
    list_keys()
    explain_section("parallelism")
    assert "pipeline_parallel" not in capsys.readouterr().out


def test_help_becomes_markdown() -> None:
    text = "See rl.seed, `a --b` or --to-step <N> in RUN/x.json (docs/internals/ettr.md)."
    assert from_help(text) == (
        r"See `rl.seed`, `a --b` or `--to-step` \<N> in `RUN/x.json` "
        "([ettr](../internals/ettr.md))."
    )


def test_the_table_of_starts_is_the_tested_one() -> None:
    rows = re.findall(
        r"^\| (no|yes) \| (no|yes) \| ([a-z ]+) \| (\w+) \| (\w+)", PAGE.read_text(), re.M
    )
    written = {}
    for checkpoint, journal, session, without, with_auto in rows:
        for alive in session.split(" or "):
            key = (checkpoint == "yes", journal == "yes", alive == "yes")
            written[key] = tuple(
                w.removesuffix("d") if w == "refused" else w for w in (without, with_auto)
            )
    assert written == {state: tuple(s.value for s in starts) for state, starts in TABLE.items()}


def test_every_shipped_file_is_named() -> None:
    pages = PAGE.read_text() + PAGE.with_name("gpus.md").read_text()
    assert all(f"| `{name}` |" in pages for name in shipped())
