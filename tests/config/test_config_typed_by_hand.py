"""Config files as editors and web pages leave them, and the rules of [data]."""

import io

import pytest
from data_files import write
from rich.console import Console
from start_rules import check, check_inputs

from torchtitan_rl_ft.config import listing
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.toml_file import parse_toml
from torchtitan_rl_ft.config.resolve import resolve


def resolved(tmp_path, text, *flags):
    return resolve(["--job.config_file", str(write(tmp_path / "job.toml", text)), *flags])


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("a =\xa01", "no-break space"),
        ("a\u200b = 1", "zero width space"),
        ("a = \u201cx\u201d", "left double quotation mark"),
        ("```", "Markdown fence"),
        ("a = True", "lower case"),
        ("a = my.csv", "in quotes"),
        ("a = 0,5", "without commas"),
        ("a: 1", "key = value"),
        (r'a = "C:\data"', "single quotes"),
    ],
)
def test_a_syntax_error_names_its_cause(line, hint):
    with pytest.raises(ConfigError, match=f"job.toml:2: .*{hint}"):
        parse_toml("job.toml", f"[job]\n{line}\n".encode())


@pytest.mark.parametrize("content", [b"[job]\ra = 1\r", b"[job]\r\na = 1"])
def test_other_line_ends_are_read(content):
    assert parse_toml("job.toml", content).data == {"job": {"a": 1}}


def test_another_encoding_is_refused_with_the_remedy():
    with pytest.raises(ConfigError, match="job.toml:1: not UTF-8 text; save the file as UTF-8"):
        parse_toml("job.toml", "[job]".encode("utf-16"))


@pytest.mark.parametrize(("text", "empty"), [("", 1), ("[rl]\n# a", 1), ("[rl]\nseed = 1", 0)])
def test_a_file_that_sets_nothing_gets_a_warning(tmp_path, text, empty):
    assert sum("sets nothing" in w for w in check(resolved(tmp_path, text)).warnings) == empty


@pytest.mark.parametrize("terminal", [False, True])
def test_values_are_listed_in_an_ascii_locale(tmp_path, terminal):
    out = io.TextIOWrapper(io.BytesIO(), "ascii", write_through=True)
    job = resolved(tmp_path, '[data]\nsystem_prompt = "café"')
    listing.show(job, Console(file=out, force_terminal=terminal, width=80))
    assert rb"caf\xe9" in out.buffer.getvalue()


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("eval_fraction = 10", "below 1"),
        ("max_row_bytes = 0", "1 byte to 1 GiB"),
        ('encoding = "klingon"', "unknown text encoding"),
        (r'system_prompt = "Use \boxed{}"', "single quotes"),
        (r'eval_path = "data\test.csv"', "single quotes"),
    ],
)
def test_rules_of_the_data_section(tmp_path, line, message):
    (problem,) = check_inputs(resolved(tmp_path, f'[data]\npath = "a.csv"\n{line}')).problems
    assert message in problem and "job.toml)" in problem


def test_a_prompt_source_on_the_command_line_does_not_lose_to_the_files_data(tmp_path):
    job = resolved(tmp_path, '[data]\npath = "a.csv"', "--rl.data_source=mine:Prompts")
    (problem,) = check_inputs(job).problems
    assert "would ignore your prompt source" in problem
