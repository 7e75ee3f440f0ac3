"""Removes half-installed packages, which pip and uv would take for installed ones."""

from __future__ import annotations

import csv
import os
import shutil
from collections.abc import Collection
from pathlib import Path


def remove_incomplete(venv: Path, names: Collection[str]) -> None:
    """Uninstall those of the packages `names` whose install or removal was interrupted."""
    for info in list(venv.glob("lib/python*/site-packages/*.dist-info")):
        if info.name.split("-")[0].lower().replace("_", "-").replace(".", "-") not in names:
            continue
        files = _recorded_files(info)
        # An installer's last act is to rewrite the wheel's RECORD with the files that it has added.
        if str(info / "INSTALLER") in files and all(map(os.path.lexists, files)):
            continue
        for file in filter(os.path.isfile, files):
            os.unlink(file)
        shutil.rmtree(info)


def _recorded_files(info: Path) -> list[str]:
    """Without bytecode, which anyone may delete."""
    try:
        rows = csv.reader((info / "RECORD").read_text("utf-8", "replace").splitlines())
    except FileNotFoundError:
        return []
    site = str(info.parent)
    return [os.path.join(site, r[0]) for r in rows if len(r) == 3 and not r[0].endswith(".pyc")]
