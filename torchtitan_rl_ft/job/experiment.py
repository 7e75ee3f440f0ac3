"""The record that says which run this is: the keys and the code that have trained it.

The run folder has one for each part of the run, and a mirror's manifest and claim have their job's.
The stored configuration and inputs cannot serve. They may belong to a job that trained nothing or
was rolled back, and a mirror has no inputs. The record holds digests instead of values.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import json
import os
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.run_folder import CALLER_ENV, CALLER_ID_ENV, RunFolder
from torchtitan_rl_ft.config.derived import decay
from torchtitan_rl_ft.config.derived.debug_mode import journaling
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.mirror import HIDDEN
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs, split_library
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.markers import (
    DATA_PATH,
    NODE_FOLDER,
    OPERATIONAL,
    PLUGIN,
    SELECTS_PROMPTS,
    SHAPES_REWARD,
    SHAPES_SAMPLES,
)
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.registry import OWN_MODULE
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import Key, load_schema
from torchtitan_rl_ft.config.sections.data import CODE_KEYS
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.sources import Sources, written_mark

FILE = "experiments.json"
"""In the journal's folder."""

GROUPS = "rollout.groups"
COMPUTED = "computed imports"
"""Stands for a key if a file was imported by a computed name, so that its plug-in is unknown."""

_PENALTIES = "environment.error_reward", "environment.timeout_reward"
"""The error of a call that keeps failing advises to set these."""


class Change(msgspec.Struct, frozen=True):
    """A key that has another value, or whose plug-ins have other `code`."""

    key: str
    code: str = ""
    """A file, or an object or variable of a script."""

    @property
    def is_of_reward(self) -> bool:
        """Whether the change can alter a score. A frozen group counts, because it may be a judge or
        a teacher."""
        return self.key in (*load_schema().marked(SHAPES_REWARD), GROUPS, COMPUTED)

    @property
    def shapes_samples(self) -> bool:
        """Whether a sample, its score or its place in a batch may depend on it."""
        marked = {*load_schema().marked(SHAPES_SAMPLES), *load_schema().marked(SELECTS_PROMPTS)}
        return self.is_of_reward or self.key in marked


class Experiment(msgspec.Struct):
    """The keys and the code that decide what a job learns."""

    after_step: int
    """The step of the checkpoint from which its job began."""

    folder: str
    file: str
    script: str
    """The real paths of the run folder, the job file and the calling script. Empty if unknown."""

    execution: str = ""
    """The same for all jobs of one execution of the script. Empty without a script."""

    values: dict[str, list[str]] = {}
    """By key, the digest of each way to spell its value."""

    chosen: list[str] = []
    """The keys that the user has set. The others follow from these, or from the host."""

    typed: list[str] = []
    """Those that were on the command line, or in the call of a script."""

    code: dict[str, dict[str, str]] = {}
    settings: dict[str, dict[str, str]] = {}
    """By key, the digest of each file and object, and of each variable that a script has set. A key
    is missing if they are not known."""

    names: dict[str, list[str]] = {}
    """As `values`, for what only the run's own files can tell apart, such as two models in other
    folders. Before a download, these are compared instead."""

    failed: list[str] | None = None
    """If its job has failed in the user's code: those plug-ins and files, as far as known."""

    digests: int = 2
    """How the digests were computed. Only those of one kind can be compared."""

    @classmethod
    def of(cls, job: Resolved, code: Sources, after_step: int, script: str = "") -> Experiment:
        """Describe a job by the digests of its keys and its code.

        Args:
            code: The user's sources. Only the plug-ins that it holds get digests.
            after_step: The step from which the job trains.
            script: The path of the script that has started the job, if any.
        """
        file = job.sections.job.config_file
        file = os.path.realpath(file) if os.path.isfile(file) else ""
        found = cls(after_step, str(job.run_folder.path), file, script)
        for key in load_schema().all_keys():
            if not key.shapes_learning or key.path in job.missing:
                continue
            if HIDDEN not in str(job.get(key.path)):  # by the mirror from which the run came
                found._add_value(job, key)
            origin = job.origins[key.path]
            if origin.is_users and not origin.detail.startswith(f"{OWN_MODULE}:"):
                found.chosen.append(key.path)
            if origin.source is Source.COMMAND_LINE:
                found.typed.append(key.path)
        for group in job.sections.rollout.groups:
            if not takes_versions(group):  # a teacher or a judge
                name = f"{GROUPS}.{group.name}"
                found.values[name] = list(map(_digest, _places(job, group.model)))
                found.names[name] = _names(group.model)
        for path, specs in user_code.with_libraries(job).items():
            found._add_code(path, specs, code)
        return found

    @classmethod
    def starting(cls, job: Resolved, code: Sources, after_step: int) -> Experiment:
        """Describe the job that this process is starting, whose `code` has been read.

        Unlike `of`, this looks at the host: it adds the calling script, plug-ins in installed
        packages, and the files that the last job imported by a computed name. Raises OSError.
        """
        found = cls.of(job, code, after_step, os.environ.get(CALLER_ENV, ""))
        found.execution = os.environ.get(CALLER_ID_ENV, "")
        for path, specs in user_code.with_libraries(job).items():
            for spec in specs:
                if not (loading.is_built_in(spec) or spec.is_object or code.named[spec.key]):
                    found.values[f"{path}.{spec.location}"] = [_digest(_installed(spec))]
        names = _computed(user_code.stored(job.run_folder.latest_inputs()))
        if names:
            now = Sources()
            found.code[COMPUTED] = {path: _digest(now.files[path]) for path in now.read(names)}
        return found

    def _add_value(self, job: Resolved, key: Key) -> None:
        """Add the digests of one key's value.

        A resume recognizes the model and the data by their content, wherever they are. So their
        paths go only into `names`.
        """
        value, path = job.get(key.path), key.path
        is_model = key.section == "model" or path == "lora.adapter_path"
        if not (is_model or (DATA_PATH in key.markers and journaling(job.sections.rollout))):
            self.values[path] = list(map(_digest, _spellings(job, key)))
        if is_model or key.table or {DATA_PATH, NODE_FOLDER} & set(key.markers):
            self.names[path] = _names(value)
        if path == decay.RATIO and job.origins[path].source is Source.CHOSEN:
            self.names[path] = [_digest(value), _digest(0.0)]  # the run may have begun without it
        if path != "data.sets":
            return
        for table in job.sections.data.sets:
            reward = [*map(_without_folder, reward_specs(table.reward)), table.reward_weights]
            self.values[f"rl.reward.the reward of the set {table.name}"] = [_digest(reward)]
            code = [*_code_of_set(table.own(CODE_KEYS)).items(), table.options]
            if HIDDEN not in str(code):
                name = f"environment.factory.the environment of the set {table.name}"
                self.values[name] = [_digest(code)]

    def _add_code(self, path: str, specs: list[PluginSpec], code: Sources) -> None:
        """Add the digests of the files, objects and script variables behind one key's plug-ins."""
        keys = [spec.key for spec in specs if not loading.is_built_in(spec)]
        if all(key in code.imported for key in keys):
            files = {file: _digest(code.files[file]) for key in keys for file in code.imported[key]}
            stubs = {key: _digest([key, code.stubs[key]]) for key in keys if key in code.stubs}
            self.code[path] = files | stubs
            if code.values is not None:
                pairs = (pair for key in keys for pair in code.values.get(key, {}).items())
                self.settings[path] = {pair[0]: _digest(pair) for pair in pairs}

    def changes(self, earlier: Experiment, inputs: Path | None) -> list[Change]:
        """Return the keys and the code in which this experiment differs from `earlier`.

        Only what both of them know is compared. A file that has only moved does not count, nor one
        that the job with these `inputs` wrote itself.
        """
        ours, theirs = self.values, earlier.values
        keys = [key for key in ours if key in theirs and set(ours[key]).isdisjoint(theirs[key])]
        found = [Change(_key_of(key), key.removeprefix(_key_of(key))[1:]) for key in keys]
        for now, was in ((self.code, earlier.code), (self.settings, earlier.settings)):
            for key in sorted((now.keys() & was.keys()) - set(keys)):
                names = _absent(now[key], was[key]) or _absent(was[key], now[key])
                edited = (n for n in names if not (inputs and written_mark(n, inputs).exists()))
                found += [Change(key, name) for name in edited]
        return found

    def deliberate(self, changes: list[Change], earlier: Experiment) -> list[Change]:
        """Keep the changes that a user has made, and drop the values that only follow from other
        keys or from the host."""
        chosen = {*self.chosen, *earlier.chosen}
        return [change for change in changes if change.code or change.key in chosen]

    def by_name(self) -> Experiment:
        """Return the form for a comparison on a machine that does not have the run, and so cannot
        recognize its model and data by their content."""
        code = {key: files for key, files in self.code.items() if key != COMPUTED}
        return msgspec.structs.replace(self, values=self.values | self.names, code=code)

    def is_certain(self, change: Change, earlier: Experiment) -> bool:
        """Whether both experiments know the file that has changed.

        A job may have ended before it imported a file by a computed name, so a missing one proves
        nothing.
        """
        if change.key != COMPUTED:
            return True
        return change.code in self.code[COMPUTED] and change.code in earlier.code[COMPUTED]

    def is_mended_by(self, change: Change, code: Sources) -> bool:
        """Whether `change` concerns the code in which this experiment's job has failed.

        The user must be able to mend a crash and resume without `recovery.allow_changes`. `code` is
        the next job's.
        """
        if self.failed is None:
            return False
        variables = code.values or {}
        parts = [(key, *code.imported.get(key, ()), *variables.get(key, ())) for key in self.failed]
        return change.key in (*_PENALTIES, COMPUTED) or any(change.code in each for each in parts)

    def other_origin(self, earlier: Experiment) -> str:
        """Return the job file or script of `earlier` if it is another one than ours, or else "".

        A file that has moved, alone or together with its run, is still the same.
        """
        for now, was in ((self.file, earlier.file), (self.script, earlier.script)):
            if now and was and now != was:
                with_run = os.path.relpath(now, self.folder) == os.path.relpath(was, earlier.folder)
                alone = os.path.basename(now) == os.path.basename(was) and not os.path.exists(was)
                if not (with_run or alone):
                    return was
        return ""


def history(earlier: Resolved) -> list[Experiment]:
    """Return the experiments that have trained a run, oldest first.

    If the run has no record, its last job, `earlier`, stands for all its steps. Raises ConfigError,
    OSError.
    """
    run = earlier.run_folder
    code = user_code.stored(run.latest_inputs())
    last = Experiment.of(earlier, code, 0)
    found = recorded(run) or [last]
    found[-1].values = last.values | found[-1].values  # a key may have begun to count since
    computed = _computed(code)
    if computed:  # they are known only after a job has run
        digests = {path: _digest(code.files[path]) for path in computed}
        found[-1].code[COMPUTED] = digests | found[-1].code.get(COMPUTED, {})
    return found


def write(run: RunFolder, past: list[Experiment], own: Experiment) -> None:
    """Record `own` as the run's newest experiment, after the `past` ones.

    It replaces those whose steps it trains again. A plain resume extends the last entry, so the
    record does not grow with each restart. Raises OSError.
    """
    kept = [each for each in past if each.after_step < own.after_step]
    if past:  # `--run-folder` names neither
        own.file = own.file or past[-1].file
        own.script = own.script or past[-1].script
    if kept:
        longer = msgspec.structs.replace(own, after_step=kept[-1].after_step)
        if longer == msgspec.structs.replace(kept[-1], execution=own.execution, failed=None):
            own, kept = longer, kept[:-1]
    write_atomic(run.journal / FILE, msgspec.json.encode([*kept, own]))


def note_failure(run: RunFolder, failed: list[str] | None) -> None:
    """Set `failed` for the running job. Raises ConfigError, OSError."""
    found = recorded(run)
    if found and found[-1].failed != failed:
        found[-1].failed = failed
        write_atomic(run.journal / FILE, msgspec.json.encode(found))


def recorded(run: RunFolder) -> list[Experiment]:
    """Read a run's experiments, oldest first. Raises ConfigError if the file is damaged, and
    OSError."""
    path = run.journal / FILE
    content = read_if_exists(path)
    if content is None:
        return []
    try:
        return msgspec.json.decode(content, type=list[Experiment])
    except msgspec.DecodeError as e:
        raise ConfigError(
            f"{path} is damaged ({e}): remove it, and resume with the keys and the code of the "
            "last job that trained"
        ) from e


def _spellings(job: Resolved, key: Key) -> list[Any]:
    """Return the forms of a key's value. Two values are the same if they share one."""
    value = job.get(key.path)
    if value and key.path == "data.sets":
        return [[_of_set(table, journaling(job.sections.rollout)) for table in value]]
    if value and PLUGIN in key.markers:
        return [list(map(_without_folder, reward_specs(value)))]
    if value and isinstance(value, str) and {NODE_FOLDER, DATA_PATH} & set(key.markers):
        return _places(job, value)
    origin = job.origins[key.path]
    return [origin.lowered_from or origin.raised_from or value]


def _of_set(table: dict[str, Any], is_recognized: bool) -> dict[str, Any]:
    """A table of `data.sets`, without what a move changes."""
    keys = load_schema().find("data.sets").table
    assert keys is not None
    kept = {
        k: v for k, v in table.items() if not is_recognized or DATA_PATH not in keys.keys[k].markers
    }
    kept = {k: v for k, v in kept.items() if OPERATIONAL not in keys.keys[k].markers}
    kept |= _code_of_set(table)
    return kept | {"reward": list(map(_without_folder, reward_specs(table.get("reward", ""))))}


def _code_of_set(table: dict[str, Any]) -> dict[str, list[str]]:
    """Return the plug-ins of a set's own environment, without their folders."""
    return {
        k: list(map(_without_folder, reward_specs(table[k]))) for k in CODE_KEYS if table.get(k)
    }


def _without_folder(text: str) -> str:
    """Return a plug-in's spec in a form that survives a move of its file."""
    spec = PluginSpec.parse(split_library(text)[1])
    if not spec.is_file:
        return loading.lasting(text)
    return text.replace(spec.location, os.path.basename(spec.location), 1)


def _places(job: Resolved, path: str) -> list[str]:
    """Return a path as given, as it resolves, and relative to the run.

    One of the three stays the same after the run, or all that is around it, has moved.
    """
    real = os.path.realpath(path)
    return [path, real, f"RUN/{os.path.relpath(real, job.run_folder.path)}"]


def _names(value: Any) -> list[str]:
    """The digests of a value with and without the folders of its paths."""

    def bare(item: Any) -> Any:
        if isinstance(item, dict):
            return {name: bare(each) for name, each in item.items()}
        if isinstance(item, list):
            return list(map(bare, item))
        is_path = isinstance(item, str) and (os.path.isabs(item) or os.path.exists(item))
        return Path(item).name if is_path else item

    return [_digest(value), _digest(bare(value))]


def _installed(spec: PluginSpec) -> bytes:
    """The source of an installed module, found without running its packages. Empty if unknown."""
    top, *rest = spec.location.split(".")
    with contextlib.suppress(ImportError, ValueError, OSError):
        found = None if spec.is_file else importlib.util.find_spec(top)
        if found and found.origin:
            stem = Path(found.origin).parent.joinpath(*rest)
            paths = [stem / "__init__.py", Path(f"{stem}.py")] if rest else [Path(found.origin)]
            return b"".join(path.read_bytes() for path in paths if path.is_file())
    return b""


def _computed(code: Sources) -> set[str]:
    """Return the kept files that no import statement leads to, which the job has imported by a
    computed name."""
    return code.files.keys() - {path for paths in code.imported.values() for path in paths}


def _absent(these: dict[str, str], those: dict[str, str]) -> list[str]:
    """Return the names in `these` whose digest `those` lack under any name, so that a moved file is
    not among them."""
    return sorted(name for name, digest in these.items() if digest not in those.values())


def _key_of(name: str) -> str:
    """Return the "section.key" with which a name in `Experiment.values` starts."""
    return ".".join(name.split(".")[:2])


def _digest(value: Any) -> str:
    data = value if isinstance(value, bytes) else json.dumps(value, sort_keys=True).encode()
    return hashlib.sha256(data).hexdigest()[:12]
