"""The section on the time from a fresh clone to the first step."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, mean_of

NAMES = {"make": "`make run` (uv and the lock file)", "pip": '`pip install -e ".[dev]"`'}
COLUMNS = {"install_s": ".0f", "first_step_s": ".0f", "received_gb": ".1f"}


def install(r: Result) -> list[str]:
    trials = r.figures["trials"]
    rows = [
        (name, *(mean_of([t[key] for t in trials[arm]], form) for key, form in COLUMNS.items()))
        for arm, name in NAMES.items()
    ]
    head = "install", "installed after (s)", "first step after (s)", "downloaded (GB)"
    local = ", some of which are on the local disk" if r.figures["local_sources"] else ""
    return [
        f"""From a fresh clone and empty caches, `make run` commits its first training step in
        {r.value("make_over_pip"):.2f} of the time that plain pip and the same job need
        ({count(len(trials["make"]), "pair")} of trials; {r.verdict("make_over_pip")}). Both use the
        package sources in pip's configuration{local}. pip resolves the versions and compiles every
        module. uv compiles nothing, so the job compiles the modules that it imports, and that time
        is included. A slower network adds to both times, and moves the ratio towards 1.""",
        "\n".join(markdown_table(head, rows)),
    ]
