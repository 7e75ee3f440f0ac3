"""Refuses a URL in place of a path that is written. `s3://bucket` would become a folder `s3:`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

_URL = re.compile(r"\s*(?:\w+::)*([a-z][a-z0-9+.-]*)://", re.IGNORECASE)


def url_problem(path: str, where: str) -> str | None:
    """The error message if `path`, which `where` describes, is a URL."""
    if (match := _URL.match(path)) is None:
        return None
    if match[1].lower() == "file":
        return f"{where} is a URL: write the path without file://"
    return (
        f"{where} is a URL: use a path on a local or shared file system, and copy files to or "
        "from remote storage separately"
    )


def url_problems(job: Resolved) -> Iterator[str]:
    for key in ("job.dump_folder", "checkpoint.folder"):
        if problem := url_problem(job.get(key), job.where(key)):
            yield problem
