"""Runs programs on the releases, which it takes from git, and stores their results in recorded/.

PYTHONPATH=tests:tests/support:tests/fakes python -m compat.programs.record [PROGRAM...]

Without names, it records what is missing: a new program, or a new release. With names, it records
those programs again, as is needed after an edit.
"""

import argparse
import compileall
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from .program import PROGRAMS, RELEASES
from .user import User

ROOT = Path(__file__).parents[3]
# Every Python process of a program runs this. An editable install would otherwise supply the
# modules that the release lacks.
SITE = """\
import sys
sys.meta_path[:] = [f for f in sys.meta_path if "editable___torchtitan_rl_ft" not in repr(f)]
"""
WHICH_PACKAGE = "import torchtitan_rl_ft; print(torchtitan_rl_ft.__file__)"


def extract(release, folder):
    """Put the release's package where a `User` and all its child processes import it from."""
    folder.mkdir(parents=True)
    archive = subprocess.check_output(["git", "archive", release, "torchtitan_rl_ft"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    (folder / "sitecustomize.py").write_text(SITE)
    compileall.compile_dir(folder, quiet=2)
    found = User(folder.parent, folder).call(sys.executable, "-c", WHICH_PACKAGE).stdout
    assert Path(found.strip()).is_relative_to(folder), found


def record(program, release, scratch):
    package = scratch / release
    if not package.exists():
        extract(release, package)
    folder = Path(tempfile.mkdtemp(prefix=f"{program}-{release}-", dir=scratch))
    with User(folder, package) as user:
        results = program.results(user)
    (folder / "stderr.log").write_text(user.printed)
    print(program, release, json.dumps(results), flush=True)
    earlier = program.recorded()
    store(program, {k: earlier.get(k, {}) | {release: value} for k, value in results.items()})


def store(program, recorded):
    """One line for each result and release, so that the releases are easy to compare."""
    blocks = []
    for name, given in recorded.items():
        lines = (f'  "{r}": {json.dumps(given[r])}' for r in program.releases if r in given)
        blocks.append(f" {json.dumps(name)}: {{\n" + ",\n".join(lines) + "\n }")
    program.file.write_text("{\n" + ",\n".join(blocks) + "\n}\n")


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("programs", nargs="*", metavar="PROGRAM")
    parser.add_argument("--release", action="append", choices=RELEASES, help="only this one")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="leave the files there")
    options = parser.parse_args()
    if unknown := set(options.programs) - PROGRAMS.keys():
        parser.error(f"no such program: {', '.join(unknown)}. Choose from {', '.join(PROGRAMS)}")
    with tempfile.TemporaryDirectory() as temporary:
        scratch = Path(options.keep or temporary).resolve()
        for program in (PROGRAMS[name] for name in options.programs or PROGRAMS):
            known = {release for given in program.recorded().values() for release in given}
            for release in program.releases:
                wanted = options.programs or release not in known
                if wanted and release in (options.release or RELEASES):
                    record(program, release, scratch)


if __name__ == "__main__":
    main()
