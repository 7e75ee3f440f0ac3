"""The files behind a `data.path`: a file, a folder, a glob, a hub data set or an object."""

from __future__ import annotations

import glob
import json
import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.task.data.formats import FORMATS, data_suffix
from torchtitan_rl_ft.task.data.hub import HUB_PREFIX, hub_files
from torchtitan_rl_ft.task.data.objects import PREFIX, object_file
from torchtitan_rl_ft.task.data.records import DataError, DataFile, DataNotFound
from torchtitan_rl_ft.task.data.splits import SplitChoice, split_of

logger = logging.getLogger(__name__)

_METADATA = re.compile(r"(dataset_infos?|dataset_dict|state|(dataset-)?metadata|config)\.json")
_FILE_ENDING = re.compile(r"\.[A-Za-z]{1,8}$")
_USUAL_FOLDERS = ("data", "dataset", "datasets", "input", "inputs", "outputs")

RATED_INDEX = "_held_out"
"""Marks a folder of `torchtitan eval --pass-rates`. Each line names a file with held-out rows."""


class Located(NamedTuple):
    name: str
    files: list[DataFile]
    warnings: Sequence[str] = ()
    """Only in a stored run's copy of its data, which has these fields by position."""

    commits: Mapping[str, str] = {}
    """Of hub data sets, by name."""

    held_out: Sequence[str] = ()
    """The files with the rows that were held out when these rows were rated."""


Doubt = Callable[[str], None]
"""Gets the reason why the files may not be those that the user means."""


def refuse(problem: str) -> None:
    raise DataError(problem)


def locate_all(
    specs: Sequence[str],
    split: SplitChoice,
    subset: str,
    commits: Mapping[str, str],
    doubt: Doubt = refuse,
) -> Located:
    """The files of several paths as one data set, in their order. Raises DataError."""
    parts = [locate(spec, split, subset, commits.get(spec, ""), doubt) for spec in specs]
    name = " + ".join(part.name for part in parts[:3])
    name += f" + {len(parts) - 3} more" if parts[3:] else ""
    named = Counter(path for part in parts for path in {f.path.resolve() for f in part.files})
    again = sorted(path for path, count in named.items() if count > 1)
    if again:
        doubt(
            f"{name}: {again[0]} is listed more than once; list it once, or list a copy of the "
            "file to repeat its rows"
        )
    found = {spec: commit for part in parts for spec, commit in part.commits.items()}
    files = [file for part in parts for file in part.files]
    return Located(name, files, commits=found, held_out=_held_out(files))


def _held_out(files: Sequence[DataFile]) -> list[str]:
    """Those of the rated folders among `files`, unless the user has listed them too."""
    named = {file.path.absolute() for file in files}
    found: list[Path] = []
    for index in sorted({path.with_name(RATED_INDEX) for path in named}):
        try:
            lines = index.read_text(errors="replace").splitlines() if index.is_file() else []
        except OSError as e:
            raise DataError(f"{index} cannot be read: {e.strerror or e}") from e
        found += (index.parent / line for line in lines if line)
    return [str(path) for path in found if path not in named]


def locate(
    spec: str, split: SplitChoice, subset: str = "", pinned: str = "", doubt: Doubt = refuse
) -> Located:
    """`pinned` is the commit of a hub data set that a run has begun with. Raises DataError."""
    path = Path(os.path.expanduser(spec))
    try:
        if spec.startswith(PREFIX):
            file = object_file(spec, split)
            if subset:
                raise DataError(f"{file.name} has no subsets: unset data.subset")
            return Located(file.name, [file])
        if path.is_dir():
            is_rated = (path / RATED_INDEX).is_file()  # it has only the job's subset
            return _folder(path if is_rated else path / subset, split, doubt)
        if path.exists():
            paths = [path]
        elif is_hub_name(spec):
            files, commit = hub_files(spec, split, subset, pinned)
            return Located(spec, files, commits={spec: commit} if commit else {})
        else:
            paths = _matches(path)
    except OSError as e:
        raise DataError(f"{e.filename or spec} cannot be read: {e.strerror or e}") from e
    if not paths:
        raise DataNotFound(_not_found(spec, path))
    if subset:
        raise DataError(f"{spec} has no subsets: data.subset needs a folder or a hub data set")
    root = Path(os.path.commonpath([p.parent for p in paths]))
    if split.name:
        _, paths = _select_split(spec, paths, root, split)
    splits = {split_of(p.relative_to(root), split.name) for p in paths}
    own = {"validation", "test"} if split.evaluation else {"train"}
    if len(splits) > 1 and not (len(splits - {""}) == 1 and splits & own):
        names = ", ".join(sorted(name or "(none)" for name in splits))
        doubt(
            f"{spec} mixes the splits {names}; set {split.key} to one, or list the files in "
            "place of the pattern"
        )
    return Located(spec, _files(paths))


def is_hub_name(spec: str) -> bool:
    """Whether a path that does not exist is `owner/name[@revision]`, not a mistyped file."""
    if spec.startswith(HUB_PREFIX):
        return True
    match = re.fullmatch(r"(\w[\w.-]*)/([\w.-]+)(@[\w./-]+)?", spec, re.ASCII)
    if not match or _FILE_ENDING.search(match[2]) or data_suffix(Path(match[2])):
        return False
    return match[1] not in _USUAL_FOLDERS and not os.path.exists(match[1])


def _not_found(spec: str, path: Path) -> str:
    if "://" in spec:
        return f"{spec}: URLs are not read; download the file, or name a data set as owner/name"
    where = "" if path.is_absolute() else f" in {Path.cwd()}"
    if re.search(r"[*?]", spec):
        return f"{spec}: no data file matches this pattern{where}"
    siblings = glob.glob("*", root_dir=path.parent)
    return f"{spec}: no such file or folder{where}{near_miss(path.name, siblings)}"


def _matches(pattern: Path) -> list[Path]:
    found = [Path(p) for p in glob.glob(str(pattern), recursive=True)]
    inside = {p for match in found for p in (_walk(match) if match.is_dir() else [match])}
    return [p for p in inside if _is_data(p)] or [p for p in inside if pattern.suffix]


def _is_data(path: Path) -> bool:
    hidden = path.name.startswith((".", "_", "~$"))
    return bool(data_suffix(path)) and not hidden and not _METADATA.fullmatch(path.name)


def _walk(folder: Path, above: frozenset[Path] = frozenset()) -> Iterator[Path]:
    real = folder.resolve()
    if real in above:  # a link to a parent
        return
    if (folder / "state.json").is_file() and (folder / "dataset_info.json").is_file():
        yield from _saved_files(folder / "state.json")
        return
    for path in folder.iterdir():
        if path.is_dir():
            if not path.name.startswith((".", "_")):
                yield from _walk(path, above | {real})
        elif _is_data(path):
            yield path


def _saved_files(state: Path) -> list[Path]:
    """The files of `Dataset.save_to_disk`, without the caches that `map` leaves beside them."""
    try:
        return [state.parent / f["filename"] for f in json.loads(state.read_bytes())["_data_files"]]
    except (ValueError, KeyError, TypeError) as e:
        raise DataError(f"{state} is damaged ({e}); save the data set again") from e


def _folder(folder: Path, split: SplitChoice, doubt: Doubt) -> Located:
    found = list(_walk(folder))
    if not found:
        raise DataError(f"{folder} has no data files ({', '.join(FORMATS)})")
    chosen, paths = _select_split(str(folder), found, folder, split)
    subsets = sorted({p.relative_to(folder).parts[0] for p in paths if p.parent != folder})
    if chosen and len(subsets) > 1:
        raise DataError(f"{folder} has the subsets {', '.join(subsets)}; set data.subset to one")
    if chosen and not split.name:
        distinct = (p.relative_to(folder) for p in _without_copies(found))
        names = sorted(str(p) for p in distinct if not split_of(p, ""))
        if names:
            listed = ", ".join(names[:5]) + ", ..." * (len(names) > 5)
            doubt(
                f"{folder} has the split {chosen}, and also {listed}; to read only that split, set "
                f'{split.key} = "{chosen}", or else list the files in place of the folder'
            )
    paths = _without_copies(paths)
    for problem in _missing_shards(paths):
        doubt(problem)
    unread = sorted(str(p.relative_to(folder)) for p in set(found) - set(paths))
    if unread:
        logger.info("%s: not reading %d files, such as %s", folder, len(unread), unread[0])
    return Located(f"{folder}[{chosen}]" if chosen else str(folder), _files(paths))


def _select_split(
    name: str, paths: list[Path], root: Path, split: SplitChoice
) -> tuple[str, list[Path]]:
    by_split: dict[str, list[Path]] = {}
    for path in paths:
        by_split.setdefault(split_of(path.relative_to(root), split.name), []).append(path)
    chosen = split.choose(name, list(by_split))
    return chosen, by_split[chosen]


def _without_copies(paths: list[Path]) -> list[Path]:
    """Leave out the same name in another format, and JSON notes beside Parquet or Arrow files."""
    suffixes = list(FORMATS)
    columnar = any(FORMATS[data_suffix(p)] in ("Parquet", "Arrow") for p in paths)
    by_stem: dict[tuple[Path, str], Path] = {}
    for path in sorted(paths, key=lambda p: (suffixes.index(data_suffix(p)), p)):
        suffix = data_suffix(path)
        if not (columnar and suffix == ".json"):
            by_stem.setdefault((path.parent, path.name[: path.name.lower().rindex(suffix)]), path)
    return list(by_stem.values())


def _missing_shards(paths: list[Path]) -> Iterator[str]:
    matches = (re.match(r"(.*-)\d+-of-(\d+)[^/]*$", str(p)) for p in paths)
    for (prefix, total), count in Counter((m[1], m[2]) for m in matches if m).items():
        if count < int(total):
            yield (
                f"{prefix}*-of-{total}: shards are missing, found {count} of {int(total)}; add "
                "them, or name the rest with a pattern in place of the folder"
            )


def _files(paths: Iterable[Path]) -> list[DataFile]:
    """In order of name, with part-2 before part-10."""
    ordered = sorted(paths, key=lambda p: (re.sub(r"\d+", lambda m: m[0].zfill(20), str(p)), p))
    for path in ordered:
        if not path.is_file():
            problem = (
                "not a regular file; save the data to one" if path.exists() else "no such file"
            )
            raise DataError(f"{path}: {problem}")
    return [DataFile(path, str(path)) for path in ordered]
