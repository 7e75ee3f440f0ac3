"""Takes error texts and secrets out of the files of an upload, and keeps the files valid."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.events.log import DETAILS, GROUP_DETAILS, parse_event
from torchtitan_rl_ft.config.derived.mirror import HIDDEN
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.loading.file_paths import marked_values
from torchtitan_rl_ft.config.markers import COMMAND, PLUGIN
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.reports.outline import WITHHELD, outlined, withheld
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.rollout.episode_end import End

_DETAIL = re.compile(
    rb'\{"wall_s":[^{]*?"kind":"(?:%s)"' % "|".join(sorted(GROUP_DETAILS | DETAILS)).encode()
)
"""Most lines of a log. Their only free text is a cause, so without one they need no parsing."""

_ERROR_FIELD = re.compile(rb'(?<!\\)("(?:cause|dropped|error|failed)": ?)("(?:[^"\\\n]|\\.)*+"?)')
"""The text may be cut off, by a full disk."""


def in_events(lines: bytes) -> bytes:
    """Return lines of the event log without their error texts.

    Each line keeps its length, because the parts of a log refer to one another by offsets.
    """
    return b"".join(map(_in_event, lines.splitlines(keepends=True)))


def _in_event(line: bytes) -> bytes:
    """A line that is no event becomes blank, since nothing says which of its texts are harmless."""
    if _DETAIL.match(line) and b'"cause":' not in line and line.count(b'{"wall_s":') == 1:
        return line
    fitting = b""
    event = parse_event(line)
    if event is not None:
        event = outlined(event)
        causes = event.cause, event.cause and "-", None  # a short one leaves no room for WITHHELD
        texts = (replace(event, cause=cause).to_line() for cause in causes)
        fitting = next((text for text in texts if len(text) <= len(line)), b"")
    return fitting.rstrip().ljust(len(line) - 1) + b"\n"


def in_results(lines: bytes) -> bytes:
    """Withhold the error fields of JSON files whose other texts are the user's data and the model's
    responses."""

    def field(found: re.Match[bytes]) -> bytes:
        try:
            return found[1] + json.dumps(withheld(json.loads(found[2]))).encode()
        except ValueError:
            return found[1] + json.dumps(WITHHELD).encode()

    return _ERROR_FIELD.sub(field, lines)


def in_end(record: bytes, redactor: Redactor) -> bytes | None:
    """Withhold the error in the journal's record of an episode's end.

    Returns None if the record has a reward's hidden options. The episode then ends again, as after
    a kill.
    """
    end = msgspec.json.decode(record, type=End)
    if any(redactor(_without_options(spec)) != spec for spec in end.scores):
        return None
    return in_results(record)


def in_config(config: Path, redactor: Redactor) -> bytes:
    """Return the stored configuration without its commands and the texts for the user's code.

    Any text that is passed to a command or to the user's code may be a secret, such as a webhook's
    URL, and nothing marks it as one.
    """

    def hidden(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: hidden(item) for key, item in value.items()}
        if isinstance(value, list):
            return list(map(hidden, value))
        return redactor(value, HIDDEN) if isinstance(value, str) else value

    stored = json.loads(config.read_bytes())
    values = stored["values"]
    for key in map(load_schema().find, load_schema().marked(COMMAND)):
        values.setdefault(key.section, {})[key.name] = key.default
    for _, key, table in marked_values(values, PLUGIN):
        specs = table[key.name]
        is_one = isinstance(specs, str)
        table[key.name] = _without_options(specs) if is_one else list(map(_without_options, specs))
    for table in (values.get("environment", {}), *values.get("data", {}).get("sets", ())):
        options = table.get("options", {})
        options |= {name: HIDDEN for name, value in options.items() if _has_text(value)}
    return json.dumps(hidden(stored), indent=1).encode()


def _without_options(spec: str) -> str:
    """Hide a plug-in's options, unless all of them are numbers or switches."""
    has_text = _has_text(PluginSpec.parse(spec).keywords)
    return f"{spec.partition('?')[0]}?{HIDDEN}" if has_text else spec


def _has_text(value: Any) -> bool:
    if isinstance(value, dict | list):
        return any(map(_has_text, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str)
