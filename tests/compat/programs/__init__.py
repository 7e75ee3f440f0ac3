"""Small user programs, with the results that each release gave them.

A program is a function that writes a user's files, uses the package, and returns its results by
name: rows, rewards, call counts and exit codes. `test_released_programs.py` runs it on today's
package, which must give what the releases gave. Where those differ, the program has a `Follow` that
names the release to match, and says why.

To add a program, write the function in one of the modules below. To add a release, append its
commit to `RELEASES` in program.py. After either, this records what is missing:

    PYTHONPATH=tests:tests/support:tests/fakes python -m compat.programs.record

Never edit a file in recorded/. If a program fails, mend the package. changed_behavior.py ties the
changelog's "Changed behavior" to the programs.
"""

from . import commands, data, jobs, rewards, services
from .program import PROGRAMS

__all__ = ["PROGRAMS", "commands", "data", "jobs", "rewards", "services"]
