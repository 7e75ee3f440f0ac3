"""Rules of the `[data]` section that do not read the rows."""

from __future__ import annotations

import re
from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.converted_model import TEMPLATE_KEY, own_template
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.markers import OnlyStored
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.sections.data import DataSection, TrainSet, columns_of, paths_of
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.evaluation import naming_problems
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

# What TOML makes of "data\train.csv", "\boxed{}" and "\frac".
_LOST_BACKSLASH = {
    "path": r"[\0-\x1f]",
    "eval_path": r"[\0-\x1f]",
    **dict.fromkeys(
        ("system_prompt", "prompt_template"), r"[\x08\x1b\f\r][a-z]|\t(imes|heta|ext\w*\{)"
    ),
}
_QUOTES = "a backslash in double quotes became a control character; use 'single quotes'"
_CHAT_KEYS = ("system_prompt", "chat_template", "chat_template_kwargs", "apply_chat_template")
"""They apply to every episode, wherever its row comes from."""


def data_section(job: CheckedJob) -> Iterator[Finding]:
    """Refuse keys of [data] that contradict one another, are malformed, or would be ignored."""
    data = job.resolved.sections.data
    if set(columns_of(data.prompt_key)) & set(columns_of(data.answer_key)) - {"none"}:
        yield job.broken(
            "the prompt and the answer need different columns", "data.prompt_key", "data.answer_key"
        )
    if "" in job.resolved.sections.rollout.stop_strings:
        yield job.broken("an empty stop string would end every reply; remove it", "rollout.stop")
    if data.prompt_key and data.prompt_template:
        yield job.broken(
            "the template names the prompt's columns; unset data.prompt_key",
            "data.prompt_key",
            "data.prompt_template",
        )
    ranges = [("data.pass_rate", data.pass_rate), *(("data.sets", t.pass_rate) for t in data.sets)]
    for key, ends in ranges:
        if ends and not (len(ends) == 2 and 0 <= ends[0] <= ends[1] <= 1):
            rule = "pass_rate must be [lowest, highest], from 0 to 1, such as [0.1, 0.9]"
            yield job.broken(rule, key)
    try:
        "a".encode(data.encoding or "utf-8")
    except (LookupError, ValueError):
        yield job.broken('unknown text encoding (examples: "cp1251", "gbk")', "data.encoding")
    if data.eval_subset and not (
        data.eval_path or data.eval_split or any(t.eval_path or t.eval_split for t in data.sets)
    ):
        yield job.broken("set data.eval_path or data.eval_split too", "data.eval_subset")
    for key, pattern in _LOST_BACKSLASH.items():
        if re.search(pattern, "".join(getattr(data, key))):
            yield job.broken(_QUOTES, f"data.{key}")
        for owner, tables in (("data.sets", data.sets), ("data.eval_sets", data.eval_sets)):
            for i, table in enumerate(tables):
                if re.search(pattern, "".join(getattr(table, key, ""))):
                    yield refusal(f"{_QUOTES}: {owner}[{i}].{key} ({job.resolved.origins[owner]})")
    paths = [("path", data.path), ("eval_path", data.eval_path)]
    paths += [("sets", value) for table in data.sets for value in (table.path, table.eval_path)]
    for key, value in paths + [("eval_sets", table.path) for table in data.eval_sets]:
        if value == [] or "" in paths_of(value):
            yield job.broken("a list of paths needs at least one, and no empty one", f"data.{key}")
    path, source = (job.resolved.origins[key].source for key in (data.source_key, "rl.data_source"))
    if data.has_rows and source is Source.COMMAND_LINE and path in (Source.FILE, Source.REGISTRY):
        yield job.broken(
            "the job would ignore your prompt source; copy its file without the [data] section, or "
            "leave the source out to go on with that data",
            "rl.data_source",
            data.source_key,
        )
    for key in (key.path for key, _ in load_schema().markers(OnlyStored)):
        is_chosen = job.resolved.get(key) and job.resolved.origins[key].is_users
        if is_chosen and not holds_run(job.resolved):
            yield job.broken("only a stored run that began with this key has it; remove it", key)
    yield from _mixture(job)
    if data.path == "" and not data.sets:
        if job.resolved.sections.rl.epochs:
            yield job.broken("only data.path has a known size; use training.steps", "rl.epochs")
        default = DataSection()
        used = _CHAT_KEYS if job.resolved.sections.environment.key else ()
        if job.resolved.is_set("rl.data_source"):  # it finds the template in the model's folder
            used += ("chat_template",)
        for key in DataSection.__dataclass_fields__:
            is_kept = job.resolved.origins[f"data.{key}"].source is Source.KEPT
            if key not in used and not is_kept and getattr(data, key) != getattr(default, key):
                yield job.broken("this key has no effect without data.path", f"data.{key}")


def _mixture(job: CheckedJob) -> Iterator[Finding]:
    """Check the tables of `data.sets`, and that each evaluation set belongs to one of them."""
    data, origins = job.resolved.sections.data, job.resolved.origins
    names = [table.name for table in data.sets]
    for i, table in enumerate(data.sets):
        for problem in (*naming_problems(table, names[:i]), *_set_problems(table, data)):
            yield refusal(f"data.sets[{i}] {problem} ({origins['data.sets']})")
    for key in ("data.path", "data.eval_path") if names else ():
        if job.resolved.get(key):
            yield job.broken(
                'data.sets replaces this key; move it into a table, or set it to ""', key
            )
    if names and all(table.weight == 0 for table in data.sets):
        yield refusal(f"data.sets ({origins['data.sets']}): every weight is 0; raise one")
    for i, table in enumerate(data.eval_sets):
        where = f"data.eval_sets[{i}] ({origins['data.eval_sets']})"
        if table.data_set and not names:
            yield refusal(f"{where}: data_set has no effect without data.sets; remove it")
        elif names and table.data_set not in names:
            yield refusal(
                f"{where}: set data_set to the set whose reward applies, one of: {listed(names)}"
            )
        elif table.name in names and table.name != table.data_set:
            yield refusal(
                f"{where}: another set of data.sets has the name {table.name!r}; rename one"
            )


def _set_problems(table: TrainSet, data: DataSection) -> Iterator[str]:
    """Yield what is wrong with one table of `data.sets`, worded to follow its name."""
    if table.path == "":
        yield "needs a path"
    if table.weight is None and any(other.weight for other in data.sets):
        yield "has no weight, although another set has one; give each set a weight, or none"
    if table.weight is not None and table.weight < 0:
        yield f"has weight = {table.weight:g}, which must not be negative"
    own = data.of_set(table)
    is_same = set(columns_of(own.prompt_key)) & set(columns_of(own.answer_key)) - {"none"}
    if is_same and (table.prompt_key or table.answer_key):
        yield "needs different columns for the prompt and the answer"
    is_named = any(each.data_set == table.name for each in data.eval_sets)
    for key in ("eval_path", "eval_split") if is_named else ():
        if getattr(table, key):
            yield f"is evaluated on data.eval_sets; move its {key} into such a table"


def chat_template(job: CheckedJob) -> Iterator[Finding]:
    """Refuse a `data.chat_template` that cannot be read or compiled."""
    if not job.resolved.get(TEMPLATE_KEY):
        return
    from torchtitan_rl_ft.task.chat.chat_template import check_template  # slow to import

    try:
        check_template(*own_template(job.resolved))
    except ConfigError as e:
        yield from map(refusal, e.problems)
