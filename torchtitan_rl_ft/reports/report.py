"""`torchtitan report`: describe a running, ended or crashed run from the files in its folder."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events.follower import RunFollower
from torchtitan_rl_ft.base.events.json_text import text_of
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.metric_rows import read_metrics
from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.events.types import decode_line
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports.following import DETAIL_S, follower_of
from torchtitan_rl_ft.reports.liveness import is_running
from torchtitan_rl_ft.reports.summary import Summary, render, skipped_lines, summarise

TRACE_FILE, HTML_FILE = "trace.json.gz", "report.html"
KILLED = "no final status: the supervisor was killed"


def summary_of(
    resolved: Resolved, outcome: str | None = None, follower: RunFollower | None = None
) -> Summary:
    """Summarize the run so far. Without `outcome`, take it from the run's events."""
    from torchtitan_rl_ft.weights.export.adapters import beside

    follower, folder = follower or follower_of(resolved, DETAIL_S), resolved.run_folder
    follower.poll()
    model = follower.model
    exports = [p for m in (folder.export, folder.export_best) for p in (m, beside(m))]
    return summarise(
        model,
        outcome=outcome or _outcome(folder, model),
        transport=resolved.sections.rollout.weight_transport if model.job.engines else "",
        unreadable=follower.unreadable,
        exports=[(str(path), _exported_step(path)) for path in exports if _has_model(path)],
    )


def _has_model(export: Path) -> bool:
    from torchtitan_rl_ft.weights.export.writer import read_record

    return export.is_dir() and "error" not in (read_record(export) or {})


def _exported_step(export: Path) -> int | None:
    from torchtitan_rl_ft.weights.export.writer import read_record

    step = (read_record(export) or {}).get("step")
    return step if isinstance(step, int) else None


def _outcome(folder: RunFolder, model: RunModel) -> str:
    if is_running(folder):
        return "running"
    if model.rollback is not None:
        return model.rollback
    if not model.for_report:  # it has no segments
        return model.outcome or KILLED
    if not model.segments or (run := model.segments[-1].run) is None:
        return "never started"
    if run.phase == "end":
        return f"{run.cause} (exit code {run.exit_code})"
    return KILLED


def main_summary(folder: RunFolder, as_json: bool) -> int:
    """`torchtitan report RUN`. Raises ConfigError if RUN holds no job."""
    resolved = Resolved.read(folder.path, only_to_look=True)
    summary = summary_of(resolved)
    lines = render(summary, str(folder.path))
    note = resolved.version_note
    if note is not None:
        lines.append(f"{'note':<11}{note}")
    print_report(as_json, summary.to_json(), lines)
    return ExitCode.DONE


def main_ledger(folder: RunFolder, as_json: bool) -> int:
    """`torchtitan report --ledger RUN`. Returns FAILED if the audit finds a problem. Raises
    JournalError if the journal cannot be read."""
    from torchtitan_rl_ft.journal.ledger_report import LedgerReport

    report = LedgerReport.of(
        folder.journal, groups=as_json, recent=not as_json and is_running(folder)
    )
    print_report(as_json, report.to_json() if as_json else {}, report.lines())
    return ExitCode.DONE if report.audit.ok else ExitCode.FAILED


def main_trace(folder: RunFolder, target: str, as_json: bool) -> int:
    """`torchtitan report RUN --trace [FILE]`. Raises ConfigError."""
    from torchtitan_rl_ft.reports.trace import write_trace

    path = _output(folder, "--trace", target, TRACE_FILE)
    tail = JsonlTail(folder.events, parse=decode_line)
    try:
        found = write_trace(path, tail, read_metrics(folder.metrics), {"run": folder.path.name})
    except OSError as e:
        raise ConfigError(f"the trace cannot be written to {path}: {e.strerror or e}") from e
    lines = [f"trace: {path}: {found.line()}; open it at https://ui.perfetto.dev"]
    if tail.unreadable:
        lines.append(skipped_lines(tail.unreadable))
    print_report(
        as_json, {"file": str(path), **asdict(found), "unread_lines": tail.unreadable}, lines
    )
    return ExitCode.DONE


def main_html(folder: RunFolder, target: str, as_json: bool) -> int:
    """`torchtitan report RUN --html [FILE]`. Raises ConfigError."""
    from torchtitan_rl_ft.reports.status_file import saved_page

    path = _output(folder, "--html", target, HTML_FILE)
    follower = follower_of(Resolved.read(folder.path, only_to_look=True))
    follower.poll()
    outcome, step = _outcome(folder, follower.model), follower.model.done
    size = write_page(path, lambda: saved_page(follower, outcome))
    found = {"file": str(path), "bytes": size, "step": step, "outcome": outcome}
    print_report(as_json, found, [f"page: {path}: the run at step {step}, {size / 1e6:.1f} MB"])
    return ExitCode.DONE


def write_page(path: Path, content: Callable[[], bytes]) -> int:
    """Returns the size. Raises ConfigError."""
    try:
        return path.write_bytes(content())
    except OSError as e:
        raise ConfigError(f"the page cannot be written to {path}: {e}") from e


def output_file(flag: str, target: str, default: Path) -> Path:
    """The file that `flag` asks for. Raises ConfigError."""
    path = Path(target) if target else default
    if path.is_dir():
        raise ConfigError(
            f"{flag} {target} is a directory. Name a file, or put the run folder first: "
            f"torchtitan report {shlex.quote(str(target))} {flag}"
        )
    return path


def _output(folder: RunFolder, flag: str, target: str, default: str) -> Path:
    path = output_file(flag, target, folder.path / default)
    if not folder.events.exists():
        raise ConfigError(f"{folder.path} has no {folder.events.name}: no job ran there")
    return path


def print_report(as_json: bool, found: dict[str, Any], lines: list[str]) -> None:
    with ignore_broken_pipe():
        print(text_of(found, indent=1) if as_json else "\n".join(lines))
