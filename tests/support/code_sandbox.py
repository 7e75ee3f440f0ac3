"""Whether this host can run the programs of the reward `code`."""

import shutil

import pytest

from torchtitan_rl_ft.task.rewards.programs.confinement import landlock_abi

HAS_SANDBOX = bool(landlock_abi() or shutil.which("bwrap"))
NO_SANDBOX = "needs Landlock or bubblewrap"
needs_sandbox = pytest.mark.skipif(not HAS_SANDBOX, reason=NO_SANDBOX)
