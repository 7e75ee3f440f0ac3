"""Resolves a job's configuration. The command line overrides the TOML file, which overrides the
registry function, which overrides the defaults. Each value keeps its origin."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import msgspec

from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.run_format import FORMAT
from torchtitan_rl_ft.config import stored
from torchtitan_rl_ft.config.derived import decay, mirror
from torchtitan_rl_ft.config.derived.homes import Home, former_homes, is_new_copy, on_its_own
from torchtitan_rl_ft.config.derived.start_state import StartOptions, holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading import limit_order, set_values
from torchtitan_rl_ft.config.loading.automatic import (
    CPU_DTYPE,
    PRECISION,
    automatic_values,
    on_gpus,
    splittable_groups,
)
from torchtitan_rl_ft.config.loading.command_line import Override, split_overrides
from torchtitan_rl_ft.config.loading.conditional_defaults import cases_of, defaults_in, source_of
from torchtitan_rl_ft.config.loading.file_paths import anchor_models, anchor_paths, folder_of
from torchtitan_rl_ft.config.loading.file_values import Values, file_values
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED, TomlFile, read_toml, shipped
from torchtitan_rl_ft.config.markers import Automatic, Case, Computed, GpuDefault
from torchtitan_rl_ft.config.origins import DEFAULT, Origin, Source
from torchtitan_rl_ft.config.registry import BASE, OWN_MODULE, registry_values
from torchtitan_rl_ft.config.schema.keys import Section, load_schema
from torchtitan_rl_ft.config.schema.titan_markers import LENGTH_MULTIPLE
from torchtitan_rl_ft.config.schema.value_types import WrongValue
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.models.served_model import context_length


@dataclass(frozen=True)
class Resolved:
    """Every value of a job and where it came from."""

    values: Values
    """section -> key -> value, of every section."""

    origins: dict[str, Origin]
    """By "section.key". Stored text is accepted, and parsed."""

    missing: tuple[str, ...] = ()
    """Keys that a file from another version of this package lacks or has with another type. They
    have their defaults here."""

    sections: Sections = field(init=False)
    """This package's sections as dataclasses."""

    extra: dict[str, Any] = field(init=False)
    """Sections of other packages as their dataclasses."""

    def __post_init__(self) -> None:
        origins = {
            path: origin if isinstance(origin, Origin) else Origin.parse(str(origin))
            for path, origin in self.origins.items()
        }
        object.__setattr__(self, "origins", origins)
        schema = load_schema()
        own = {f.name for f in dataclasses.fields(Sections)}
        built = {
            name: _built(section, copy.deepcopy(self.values[name]))
            for name, section in schema.sections.items()
            if section.dataclass is not None
        }
        object.__setattr__(self, "sections", Sections(**{n: built[n] for n in own}))
        object.__setattr__(self, "extra", {n: s for n, s in built.items() if n not in own})
        self._size_policy_table()
        for table in self.sections.data.sets:
            set_values.complete(table, origins)

    def _size_policy_table(self) -> None:
        """The planner sets `rollout.engines` and the first of `rollout.engine_args`. Among tables
        of groups, these apply to the policy's alone."""
        rollout = self.sections.rollout
        tables = zip(rollout.groups, self.values["rollout"]["groups"], strict=True)
        for policy, given in [pair for pair in tables if pair[0].role == "regular"][:1]:
            if self.origins["rollout.engines"].source is Source.PLANNED and "engines" not in given:
                policy.engines = rollout.engines
            if self.origins["rollout.engine_args"].source is Source.PLANNED:
                policy.engine_args[:0] = rollout.engine_args[:1]
                del rollout.engine_args[:1]

    @property
    def run_folder(self) -> RunFolder:
        return RunFolder(self.sections.job.dump_folder)

    @property
    def on_gpus(self) -> bool:
        return on_gpus(self.values)

    @property
    def version_note(self) -> str | None:
        """A warning if the job was written by another version of this package."""
        if not self.missing:
            return None
        first = ", ".join(self.missing[:3]) + (", ..." if len(self.missing) > 3 else "")
        return (
            f"{self.run_folder.resolved_config} was written by another version of this package: "
            f"{len(self.missing)} keys are shown with their defaults ({first})"
        )

    @property
    def notes(self) -> list[str]:
        """One line for each value that was derived or chosen for the user."""
        return [
            f"{path} = {self.get(path)!r} ({origin})"
            for path, origin in self.origins.items()
            if origin.source in (Source.CHOSEN, Source.KEPT)
            or (origin.source is Source.AUTOMATIC and load_schema().find(path).is_listed)
        ]

    @property
    def notable(self) -> list[str]:
        """The `notes` that a start prints: not those that only fill in a key that nobody set."""
        schema = load_schema()
        users = Source.FILE if self.sections.job.module == OWN_MODULE else Source.REGISTRY
        usual = {path for path, origin in self.origins.items() if origin.source is Source.AUTOMATIC}
        usual -= {k.path for k, rule in schema.markers(Automatic) if users in rule.replaces}
        usual |= {key.path for key, _ in schema.markers(GpuDefault)}
        usual.add(decay.RATIO)
        usual -= {path for path, origin in self.origins.items() if origin.source is Source.KEPT}
        return [note for note in self.notes if note not in map(self.where, usual)]

    @property
    def can_clip_against_engine(self) -> bool:
        return self.sections.rl.updates_per_batch == 1 and not self.sections.lora.enabled

    def get(self, path: str) -> Any:
        """The value of "section.key"."""
        section, _, key = path.partition(".")
        return self.values[section][key]

    def given(self, path: str) -> bool:
        """True when the user set the value, in the TOML or on the command line."""
        return self.origins[path].source in (Source.FILE, Source.COMMAND_LINE)

    def is_set(self, path: str) -> bool:
        """True unless the value is the key's own default, or is derived from other keys."""
        origin = self.origins[path]
        return not origin.is_default and origin.source is not Source.AUTOMATIC

    def is_own(self, path: str) -> bool:
        """True when the user has written the value, and not one of this package's recipes."""
        origin = self.origins[path]
        is_recipe = names_recipe(self.sections.job.config_file)
        return origin.is_users and not is_left_unset(origin, is_recipe)

    def keeps(self, earlier: Resolved | None, *paths: str) -> bool:
        """True unless one of these keys has another value in `earlier`."""
        return earlier is None or all(earlier.get(path) == self.get(path) for path in paths)

    def is_free(self, path: str) -> bool:
        """Whether the planner of the layout may choose the value. It may replace a default of any
        kind, its own choice, and a value that a registry function has from `base`."""
        origin = self.origins[path]
        if origin.source is Source.REGISTRY:
            section, _, key = path.partition(".")
            base = registry_values(OWN_MODULE, BASE).get(section, {})
            return key in base and base[key] == self.get(path)
        return origin.is_conditional_default or origin.source in (Source.DEFAULT, Source.PLANNED)

    def where(self, path: str) -> str:
        """`section.key = value (origin)`, for messages."""
        return f"{path} = {self.get(path)!r} ({self.origins[path]})"

    def of_set(self, name: str) -> Resolved:
        """The same job with the values of `Sections.of_set`, for that set's episodes and checks."""
        table = next((each for each in self.sections.data.sets if each.name == name), None)
        if table is None or not any(table.replacements.values()):
            return self
        draft = self._draft()
        for section, values in table.replacements.items():
            for key, value in values.items():
                origin = self.origins["data.sets"] if table.own([key]) else DEFAULT
                draft.put(f"{section}.{key}", value, origin)
        return draft.job()

    def with_overrides(self, overrides: Sequence[Override]) -> Resolved:
        """The same job with values from the command line on top."""
        draft = self._draft()
        draft.put_overrides(overrides)
        return on_its_own(draft.finish())

    def with_layout(self, values: Mapping[str, Any]) -> Resolved:
        """The same job with the planner's `values`, by "section.key", and what follows from them.
        A batch that was lowered for another layout is fitted again."""
        draft = self._draft()
        for path, origin in self.origins.items():
            if origin.lowered_from is not None:
                draft.put(path, origin.lowered_from, Origin(origin.source, origin.detail))
        for path, value in values.items():
            draft.put(load_schema().find(path).path, value, Origin(Source.PLANNED))
        return draft.finish()

    def with_choice(self, path: str, value: Any, why: str) -> Self:
        """The same job with a value that was chosen at startup, such as the weight transport."""
        draft = self._draft()
        draft.put(path, value, Origin(Source.CHOSEN, why))
        return type(self)(draft.values, draft.origins, self.missing)

    def with_prompt_limit(self, tokens: int, why: str) -> Resolved:
        """The same job with a higher `rollout.max_prompt_tokens`, as far as its micro-batches can
        hold it, and with the `training.seq_len` that follows from it, if that is a default or a
        recipe's."""
        draft, path, seq_len = self._draft(), "rollout.max_prompt_tokens", "training.seq_len"
        origin = self.origins[seq_len]
        follows = not (self.is_own(seq_len) or origin.source is Source.KEPT)
        if follows:
            draft.put(seq_len, self.get(seq_len), DEFAULT)
        longest = draft.longest_seq_len()
        if longest:
            tokens = min(tokens, longest - self.get("rollout.max_response_tokens"))
        if tokens <= self.get(path):
            return self
        chosen = Origin(Source.CHOSEN, why)
        draft.put(path, tokens, chosen)
        draft.origins[seq_len] = origin
        needed = defaults_in(cases_of(self))[seq_len].value_in(draft.job())
        if follows and needed > self.get(seq_len):
            draft.put(seq_len, needed, chosen if origin.is_users else origin)
        return draft.finish()

    def with_dtype_in_use(self) -> Resolved:
        """The same job with the dtype in which its trainers compute on these devices."""
        if self.is_set(PRECISION) or on_gpus(self.values):
            return self
        draft = self._draft()
        draft.put(PRECISION, CPU_DTYPE, Origin(Source.AUTOMATIC, "the job runs on the CPU"))
        return Resolved(draft.values, draft.origins)

    def on_nodes(self, *, with_gpus: bool) -> Resolved:
        """The same job on a cluster whose nodes have GPUs or not, with the values that follow. Its
        roles read the answer from `job.use_gpus`, whatever their own host has."""
        draft = self._draft()
        if not with_gpus:
            draft.put(
                "job.use_gpus", False, Origin(Source.CHOSEN, "no GPU is visible on the nodes")
            )
        draft.put_gpu_defaults()
        return draft.finish()

    def _draft(self) -> _Draft:
        return _Draft(copy.deepcopy(self.values), dict(self.origins))

    def write(self, folder: RunFolder | None = None, former: Sequence[Home] = ()) -> Path:
        """Write `config.resolved.json` into the run folder and return its path. `former` is for
        a folder that cannot know the earlier homes of its run."""
        path = (folder or self.run_folder).resolved_config
        homes = [*(former or former_homes(self.run_folder)), Home.of(self)]
        data = {"format": FORMAT, "values": self.values, "origins": self.origins}
        write_atomic(path, stored.encoded(data | {"homes": msgspec.to_builtins(homes)}))
        return path

    @classmethod
    def read(
        cls, path: str | Path, *, only_to_look: bool = False, same_start: bool = False
    ) -> Resolved:
        """Read `config.resolved.json`, given the file or its folder. That folder becomes the run
        folder, even if the run was moved. Raises ConfigError.

        `only_to_look` also accepts a file from another version of this package (see `missing`).
        Use the result to report on the run, never to start it.

        `recovery.allow_changes` agreed to the changes of one start, so only `same_start` keeps it.
        """
        path = Path(path)
        if not path.is_file():
            path = RunFolder(path).resolved_config
        try:
            data = stored.read(path)
            values, origins = data["values"], dict(data["origins"])
        except FileNotFoundError:
            raise ConfigError(
                f"{path} does not exist: start the job with `torchtitan run`, or name its file "
                "with --job.config_file"
            ) from None
        except (OSError, ValueError, KeyError, TypeError) as e:
            raise ConfigError(f"{path} cannot be read: {e}") from None
        checked, wrong = _checked(values)
        if wrong and not (only_to_look and isinstance(values, dict)):
            raise ConfigError(f"{path}: {next(iter(wrong.values()))}")
        checked["job"]["dump_folder"] = str(path.resolve().parent)
        if not same_start:
            checked["recovery"]["allow_changes"], origins["recovery.allow_changes"] = False, DEFAULT
        return on_its_own(cls(checked, _every_origin(origins), tuple(wrong)))

    @classmethod
    def of_stored(cls, values: Values, origins: Mapping[str, Origin]) -> Resolved:
        """The job with these values, as far as they are valid (see `missing`)."""
        checked, wrong = _checked(values)
        return cls(checked, _every_origin(origins), tuple(wrong))


def resolve(
    argv: Sequence[str] = (),
    *,
    registry: Callable[[str, str], Values] = registry_values,
) -> Resolved:
    """Resolve `--section.key value` arguments, `--job.config_file` among them.

    Raises ConfigError with every problem of a stage: command line, then file, then registry.
    """
    overrides, rest = split_overrides(load_schema(), argv)
    if rest:
        raise ConfigError(f"command line: {rest[0]!r} is not of the form --section.key")
    return resolve_overrides(overrides, registry=registry)


def resolve_overrides(
    overrides: Sequence[Override],
    *,
    registry: Callable[[str, str], Values] = registry_values,
) -> Resolved:
    """`resolve` for arguments that are already parsed."""
    draft = _named_values(overrides, registry)
    draft.keep_values_of_run()
    return on_its_own(_completed(draft))


def new_job(overrides: Sequence[Override], registry: Callable[[str, str], Values]) -> Resolved:
    """`resolve_overrides`, as if the run folder were empty."""
    return _completed(_named_values(overrides, registry))


def names_recipe(config_file: str) -> bool:
    """Whether the file comes with the package, in any installation. It need not exist any more."""
    path = Path(config_file)
    if config_file in shipped() and not path.exists():
        return True
    return path.name in shipped() and path.resolve().parent.parts[-2:] == SHIPPED.parts[-2:]


def _named_values(overrides: Sequence[Override], registry: Callable[[str, str], Values]) -> _Draft:
    given = {o.path: o.value for o in overrides}
    name = given.get("job.config_file", "")
    file = read_toml(name) if name else TomlFile("", {})
    from_file = file_values(file)
    anchor_paths(from_file, folder_of(name))
    draft = _Draft({name: {} for name in load_schema().sections}, {})
    for key in load_schema().all_keys():
        draft.put(key.path, key.default, DEFAULT)
    job = draft.values["job"] | from_file.get("job", {})
    module, function = (given.get(f"job.{key}", job[key]) for key in ("module", "config"))
    for section, keys in registry(module, function).items():
        for key, value in keys.items():
            draft.put(f"{section}.{key}", value, Origin(Source.REGISTRY, f"{module}:{function}"))
    for section, keys in from_file.items():
        for key, value in keys.items():
            draft.put(f"{section}.{key}", value, Origin(Source.FILE, file.name))
    draft.put_overrides(overrides)
    return draft


def _completed(draft: _Draft) -> Resolved:
    anchor_paths(draft.values, Path.cwd())
    draft.put_conditional_defaults()
    if draft.values["cluster"]["launcher"] == "ray":
        anchor_models(draft.values, Path.cwd())
    else:  # on Ray, `Resolved.on_nodes` does this
        draft.put_gpu_defaults()
    return _with_named_decay(draft.finish())


def _with_named_decay(job: Resolved) -> Resolved:
    """A decay that the user names lasts from the warm-up to the end, unless the job says
    otherwise."""
    keys = decay.named_by(job)
    if not keys or not job.is_free(decay.RATIO) or job.get(decay.RATIO) != 0:
        return job
    why = f"{keys[0]} is set, so the rate decays in all steps after the warm-up"
    return job.with_choice(decay.RATIO, None, why)


@dataclass
class _Draft:
    """The values and origins of a job while they are being merged."""

    values: Values
    origins: dict[str, Origin]

    def put(self, path: str, value: Any, origin: Origin) -> None:
        section, _, key = path.partition(".")
        self.values[section][key] = copy.deepcopy(value)
        self.origins[path] = origin

    def put_overrides(self, overrides: Sequence[Override]) -> None:
        for override in overrides:
            self.put(override.path, override.value, override.origin)

    def keep_values_of_run(self) -> None:
        """The values that a run keeps replace the defaults and the recipes, but not the user's.
        It always keeps its mirror, which a copy of its folder must leave to the original."""
        try:
            run = Resolved.read(self.get("job.dump_folder"), only_to_look=True)
        except ConfigError:  # no run is there
            return
        kept = [path for path, origin in run.origins.items() if origin.source is Source.KEPT]
        kept = [path for path in kept if path != mirror.KEY]
        if run.get(mirror.KEY) and not is_new_copy(run.run_folder):
            kept.append(mirror.KEY)
        # A debug mode replaces the run's configuration too.
        if kept and (holds_run(run) or StartOptions.of(run).debugging):
            is_recipe = names_recipe(self.get("job.config_file"))
            for path in kept:
                if is_left_unset(self.origins[path], is_recipe):
                    self.put(path, run.get(path), Origin(Source.KEPT))

    def get(self, path: str) -> Any:
        section, _, key = path.partition(".")
        return self.values[section][key]

    def job(self) -> Resolved:
        return Resolved(self.values, self.origins)

    def put_conditional_defaults(self) -> None:
        cases = cases_of(self.job())
        origin = Origin(source_of(cases))
        rules = {p: rule for p, rule in defaults_in(cases).items() if _is_plain(self.origins[p])}
        constant = {p: r.value for p, r in rules.items() if not isinstance(r.value, Computed)}
        self.raise_token_limits(but=rules)
        for path, tokens in set_values.largest_limits(self.get("data.sets")).items():
            if path in rules and tokens > self.token_limits(constant).get(path, self.get(path)):
                del rules[path]
                constant.pop(path, None)
                self.put(path, tokens, Origin(Source.CHOSEN, "the largest of data.sets"))
        if Case.OWN_TASK in cases:
            constant |= self.token_limits(constant)
        for path, value in constant.items():
            self.put(path, value, origin)
        for path, rule in rules.items():
            if path not in constant:
                self.put(path, rule.value_in(self.job()), origin)

    def raise_token_limits(self, but: Collection[str] = ()) -> None:
        """Raise the job's limits to the largest of its sets, and note what they were."""
        for path, tokens in set_values.largest_limits(self.get("data.sets")).items():
            origin = self.origins[path]
            given = self.get(path) if origin.raised_from is None else origin.raised_from
            if path not in but and (tokens or origin.raised_from):
                raised_from = given if tokens > given > 0 else None  # a rule refuses one below 1
                value = tokens if raised_from else given
                self.put(path, value, Origin(origin.source, origin.detail, None, raised_from))

    def token_limits(self, defaults: dict[str, Any]) -> dict[str, int]:
        """The token limits among `defaults`, shrunk to fit `longest_seq_len`."""
        limits = {"rollout.max_prompt_tokens", "rollout.max_response_tokens"}
        unset = {path: defaults[path] for path in limits & defaults.keys()}
        wanted = sum(unset.values())
        room = self.longest_seq_len() - sum(map(self.get, limits - unset.keys()))
        if not 0 < room < wanted:
            return unset
        return {path: n * room // wanted for path, n in unset.items()}

    def longest_seq_len(self) -> int:
        """A `training.seq_len` that is set, or else the context of a local model. 0: unknown."""
        if not _is_plain(self.origins["training.seq_len"]):
            return self.get("training.seq_len")
        with contextlib.suppress(ModelConfigError):  # a hub name, or the rules report it
            model = self.get("model.hf_assets_path")
            if model:
                positions = context_length(read_hf_config(model))
                return positions - positions % LENGTH_MULTIPLE
        return 0

    def fit_limits(self) -> None:
        """Among the timeouts of collectives, TorchTitan's own defaults stay as they are."""
        sized = {p for p, origin in self.origins.items() if origin.is_conditional_default}
        unset = sized | {p for p, origin in self.origins.items() if _is_plain(origin)}
        collectives = list(limit_order.collective_orders(self.get))
        hangs = limit_order.hang_orders(self.get, limit_order.SILENCE not in unset)
        for order in (*collectives, *hangs):
            free = sized & {order.first} if order in collectives else unset
            fitted = limit_order.fit(order, self.get, free)
            if fitted:
                path, value, why = fitted
                self.put(path, value, Origin(Source.CHOSEN, why))

    def put_gpu_defaults(self) -> None:
        """They replace the values of this package's registry functions. If a key that `base` sets
        has its default, another function has chosen that."""
        if not (self.get("model.hf_assets_path") and on_gpus(self.values)):
            return
        base = registry_values(OWN_MODULE, BASE)
        for key, rule in load_schema().markers(GpuDefault):
            origin = self.origins[key.path]
            own = origin.source is Source.REGISTRY and origin.detail.partition(":")[0] == OWN_MODULE
            unset = origin.is_default and key.name not in base.get(key.section, ())
            if own or unset or origin.is_conditional_default:
                self.put(key.path, rule.value_in(self.job()), Origin(Source.CHOSEN, rule.why))

    def put_automatic_values(self) -> None:
        for path, origin in self.origins.items():
            if origin.source is Source.AUTOMATIC:
                self.put(path, load_schema().find(path).default, DEFAULT)
        for path, (value, why) in automatic_values(self.job()).items():
            self.put(path, value, Origin(Source.AUTOMATIC, why))

    def finish(self) -> Resolved:
        """Derive the automatic values, replacing any that were derived earlier."""
        given = self.origins[mirror.KEY]
        self.put(mirror.KEY, mirror.normalized(self.get(mirror.KEY), given), given)
        self.raise_token_limits()
        self.put_automatic_values()
        self.fit_limits()
        self.put_automatic_values()  # some follow a limit
        groups = splittable_groups(self.values)
        if groups is not None:
            path = "rl.groups_per_step"
            origin = self.origins[path]
            asked = origin.lowered_from or self.get(path)
            self.put(path, groups, Origin(origin.source, origin.detail, asked))
        return self.job()


def is_left_unset(origin: Origin, is_recipe: bool) -> bool:
    """Whether the value is a default, or comes from a recipe. The job's file may be one."""
    if origin.source is Source.REGISTRY:
        return origin.detail.partition(":")[0] == OWN_MODULE
    if origin.source is Source.FILE:
        return is_recipe
    return origin.source is Source.DEFAULT or origin.is_conditional_default


def _every_origin(origins: Mapping[str, Origin]) -> dict[str, Origin]:
    return {key.path: origins.get(key.path, DEFAULT) for key in load_schema().all_keys()}


def _is_plain(origin: Origin) -> bool:
    """Whether the value is one that every job starts with."""
    from_base = origin.source is Source.REGISTRY and origin.detail == f"{OWN_MODULE}:{BASE}"
    return origin.is_default or from_base


def _built(section: Section, values: dict[str, Any]) -> Any:
    """Build a section's dataclass. The tables in a list become their annotated dataclass."""
    assert section.dataclass is not None
    for name, key in section.keys.items():
        if key.table and name in values:
            values[name] = [_built(key.table, table) for table in values[name]]
    return section.dataclass(**values)


def _checked(values: Any) -> tuple[Values, dict[str, str]]:
    """Type-check the values of a resolved file. A key that is missing or invalid gets its default,
    and an entry in the second result that says why."""
    checked: Values = {name: {} for name in load_schema().sections}
    wrong = {}
    for key in load_schema().all_keys():
        value = copy.deepcopy(key.default)
        try:
            value = key.type.accept(values[key.section][key.name])
        except (KeyError, TypeError):
            wrong[key.path] = "is missing: written by another version of this package?"
        except WrongValue as e:
            wrong[key.path] = f"is invalid: {e}"
        checked[key.section][key.name] = value
    return checked, {path: f"{path} {problem}" for path, problem in wrong.items()}
