"""Lists the folders of a run that 0.2.0 or earlier has started. Those releases kept no list."""

from __future__ import annotations

import contextlib
import json
import mmap
import re
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.errors import ERRNOS
from torchtitan_rl_ft.config.derived.homes import Home
from torchtitan_rl_ft.config.resolve import Resolved

_COPY_SUFFIX = re.compile(r"(-copy-[0-9a-f]{8})+$")


def homes_of(data: dict[str, Any], job: Resolved, folder: Path) -> Any:
    """Return the list of the folders that a run has been in, as today's configuration stores it.

    `data` is the stored configuration of `job`, which is now in `folder`. Raises OSError if the
    storage fails.
    """
    if "homes" not in data:
        named = Path(job.sections.job.dump_folder)
        last = named.resolve() if named.is_absolute() else _folder_in_events(RunFolder(folder))
        return [msgspec.to_builtins(_home(job, str(last)))] if last else []
    with contextlib.suppress(LookupError, TypeError, AttributeError):  # the list's reader copes
        for home in data["homes"]:
            if home.get("session") is None:
                home["session"] = _COPY_SUFFIX.sub("", _home(job, home["folder"]).session)
    return data["homes"]


def _home(job: Resolved, folder: str) -> Home:
    return Home.of(job.with_choice("job.dump_folder", folder, ""))


def _folder_in_events(folder: RunFolder) -> Path | None:
    """Find the run's last folder in its events. Its absolute path was stored only with the logs of
    its roles."""
    try:
        with (
            open(folder.events, "rb") as file,
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as log,
        ):
            end = log.rfind(b"/logs/rollout/attempt_")
            start = log.rfind(b'"log":"', 0, end) if end >= 0 else -1
            if start < 0:
                return None
            event = json.loads(log[log.rfind(b"\n", 0, start) + 1 : log.find(b"\n", start)])
        return Path(event["data"]["log"]).parents[2]
    except (OSError, ValueError, LookupError, TypeError) as e:
        if isinstance(e, OSError) and e.errno in ERRNOS:
            raise
        return None
