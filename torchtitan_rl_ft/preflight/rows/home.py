"""Checks that a job can write its state and caches on this host."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft import home
from torchtitan_rl_ft.preflight.findings import Finding, fact, refusal, warning
from torchtitan_rl_ft.preflight.start import Start


def findings(start: Start) -> Iterator[Finding]:
    """A cache that is read-only may hold all that the job needs, so it is only a warning."""
    try:
        state = home.state_home()
    except home.NoPrivateFolder as e:
        yield refusal(str(e))
        return
    if not home.is_writable(state):
        yield refusal(
            f"{state} cannot be written, so the job cannot keep its session and secret: set "
            f"{home.STATE_ENV} to a writable folder"
        )
    chosen = home.chosen_caches(os.environ)
    if stuck := [f"{name}={folder}" for name, folder in chosen if not home.is_writable(folder)]:
        yield warning(
            f"nothing can be downloaded or compiled into {', '.join(stuck)}: name a writable "
            "folder, unless this one holds all that the job needs"
        )
    places = [f"its state in {state}"] if state.name != home.PACKAGE else []
    if moved := home.moved_caches(os.environ):
        places.append(f"caches in {Path(os.path.commonpath(list(moved.values())))}")
    if places:
        yield fact(f"the home folder is not writable, so the job keeps {' and '.join(places)}")
    if names := [cache.variable for cache in home.unwritable_caches(home.with_caches(os.environ))]:
        yield warning(
            "the home folder is not writable, and there is no private temporary one for caches: "
            f"set TMPDIR to a folder of your own, or set {', '.join(names)}"
        )
