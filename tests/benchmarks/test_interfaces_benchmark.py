"""The rows of `benchmarks.interfaces`, and what it counts."""

import json
import subprocess
import sys
from collections import defaultdict

import torchtitan_rl_ft
from benchmarks.interfaces import inputs, meter
from benchmarks.interfaces.__main__ import worst_first
from benchmarks.interfaces.rows import ROWS
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.cli.commands.arguments import parse

ORPHAN = """
import os, time
if os.fork() == 0:
    while time.process_time() < 0.3:
        pass
else:
    os._exit(3)
"""


def test_every_command_has_a_row_that_parses():
    values, commands = inputs.SMALL | {"new": "new", "ticket": "ticket"}, set()
    for row in ROWS:
        words = [word.format(**values) for word in row.program.arguments]
        if words[0] == "-c":
            compile(words[1], row.program.name, "exec")
        elif not words[2].startswith("--"):
            commands.add(parse(words[2:])[0].command)
    assert commands == dispatch._COMMANDS.keys()


def test_every_function_that_runs_a_command_has_a_row():
    modules = torchtitan_rl_ft._MODULES.items()
    names = [name for module, own in modules if module.startswith("cli.api.") for name in own]
    wanted = {f"Python's `{name}`" for name in names if name.islower()}
    assert wanted and wanted <= {row.program.name for row in ROWS}


def test_a_name_in_the_result_means_one_program():
    programs = {program for row in ROWS for program in (row.program, row.baseline)}
    assert len({program.name for program in programs}) == len(programs)


def test_the_worst_ratio_at_either_size_comes_first():
    small, large = (defaultdict(lambda: [{"cpu_s": 2.0}]) for _ in range(2))
    small["`preview`"] = [{"cpu_s": 6.0}, {"cpu_s": 10.0}]
    large["`eval`"] = [{"cpu_s": 6.0}]
    first = [(row["name"], row["ratios"]) for row in worst_first([small, large])[:2]]
    assert first == [("`preview`", [4, 1]), ("`eval`", [1, 3])]


def test_the_meter_counts_an_orphan_and_keeps_the_exit_code(tmp_path):
    file = tmp_path / "times"
    done = subprocess.run([sys.executable, meter.__file__, file, sys.executable, "-c", ORPHAN])
    assert done.returncode == 3 and json.loads(file.read_text())["cpu_s"] >= 0.3
