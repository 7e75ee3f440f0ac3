"""Commands and roles start without the slow libraries that they do not use."""

import subprocess
import sys

import pytest

SLOW = {"aiohttp", "httpx", "pyarrow", "numpy", "torch", "transformers"}


@pytest.mark.parametrize(
    ("module", "used"),
    [
        ("cli.commands.download", {"numpy"}),
        ("cli.commands.rollback", {"numpy"}),
        ("job.roles.lighthouse", set()),
        ("weights.server.__main__", {"aiohttp", "numpy"}),
        ("job.roles.rollout", {"aiohttp", "numpy", "pyarrow"}),
    ],
)
def test_only_the_slow_libraries_in_use_are_imported(module, used):
    script = f"import sys, torchtitan_rl_ft.{module}; print(*sys.modules)"
    imported = set(subprocess.check_output([sys.executable, "-c", script], text=True).split())
    assert f"torchtitan_rl_ft.{module}" in imported and imported & SLOW <= used
