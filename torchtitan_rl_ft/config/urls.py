"""Refuses a URL in place of a path that is written. `s3://bucket` would become a folder `s3:`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.file_paths import marked_values
from torchtitan_rl_ft.config.markers import OUTPUT_PATH

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

_URL = re.compile(r"\s*(?:\w+::)*([a-z][a-z0-9+.-]*)://", re.IGNORECASE)


def url_problem(path: str, where: str) -> str | None:
    """The error message if `path`, which `where` describes, is a URL."""
    match = _URL.match(path)
    if match is None:
        return None
    if match[1].lower() == "file":
        return f"{where} is a URL: write the path without file://"
    return (
        f"{where} is a URL: use a path on a local or shared file system, and set "
        "checkpoint.mirror to keep a copy of a run in remote storage"
    )


def local_path(argument: str) -> str:
    """Return a path from the command line as it is. Raises ConfigError for a URL."""
    problem = url_problem(argument, repr(argument))
    if problem:
        raise ConfigError(problem)
    return argument


def refuse_urls(job: Resolved) -> Resolved:
    """Return `job`, or raise ConfigError if it would write to a URL."""
    outputs = marked_values(job.values, OUTPUT_PATH)
    found = (url_problem(table[key.name], job.where(path)) for path, key, table in outputs)
    problems = list(filter(None, found))
    if problems:
        raise ConfigError(problems)
    return job
