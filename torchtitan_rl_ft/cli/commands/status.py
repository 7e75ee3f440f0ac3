"""`torchtitan status`: the state of a job and of its serving session."""

from __future__ import annotations

import contextlib
import socket
import sys
import time
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.base.events.json_text import text_of
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.events.metric_rows import read_row
from torchtitan_rl_ft.base.events.model import Measured, RunModel
from torchtitan_rl_ft.base.events.nodes import on_nodes
from torchtitan_rl_ft.base.host.terminal import duration, printable
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.run_folder import RoleAddress, RunFolder
from torchtitan_rl_ft.base.session_folder import (
    HostProcess,
    SessionFolder,
    SessionRecord,
    SessionUnreadable,
    boot_s,
)
from torchtitan_rl_ft.base.storage.board import Board
from torchtitan_rl_ft.cli.commands.target import CommandTarget
from torchtitan_rl_ft.config.derived.homes import is_new_copy
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.session import SERVING, client_of
from torchtitan_rl_ft.reports.following import follower_of
from torchtitan_rl_ft.reports.liveness import SUPERVISOR, host_on_cluster, is_running, other_head
from torchtitan_rl_ft.reports.status_json import status_json
from torchtitan_rl_ft.reports.status_link import link_of
from torchtitan_rl_ft.reports.status_text import process_text, run_rows
from torchtitan_rl_ft.serving.engines.records import EngineRecords

ANSWER_TIMEOUT_S = 5.0
TROUBLE_TIMEOUT_S = 1.0

INSPECTOR = "inspector"


def status(target: CommandTarget, run: Run | None = None) -> dict[str, Any]:
    """The output of `torchtitan status --json`. Raises SessionUnreadable."""
    record = target.session.read()
    folder = folder_of(target)
    return {
        "session": target.session.id,
        "rule": target.rule,
        "run_folder": str(folder.path) if folder is not None else None,
        "roles": _roles(folder) if folder is not None else [],
        "last_step": _last_step(folder) if folder is not None else None,
        "paused": paused(folder),
        **({"trouble": trouble} if folder and (trouble := _trouble(folder)) else {}),
        "note": target.note or _elsewhere(folder),
        "run": None
        if run is None
        else status_json(run.model, run.measured, run.now_mono_s, run.running),
        **(_session(target.session, record) if record is not None else {"state": "none"}),
    }


def paused(folder: RunFolder | None) -> str | None:
    """Why the job on this host waits for its storage, if it does."""
    state = None if folder is None else Board.of(folder.path).state()
    return state.cause or None if state else None


def _trouble(folder: RunFolder) -> str | None:
    """Why a rollout role on this host gets no samples, such as a judge that is away."""
    with contextlib.suppress(RoleUnreachable, RoleRefused, OSError):
        for role in _roles(folder):
            if role["name"] == "rollout" and role["alive"] and role["url"] and "host" not in role:
                client = RoleClient("rollout", lambda url=role["url"]: url, folder.secret())
                with contextlib.closing(client):
                    return client.get("/v1/status", deadline_s=TROUBLE_TIMEOUT_S).get("trouble")
    return None


def _elsewhere(folder: RunFolder | None) -> str | None:
    if folder is None or (host := other_head(folder)) is None:
        return None
    return f"the job runs on host {host}; times are those of its last event"


def folder_of(target: CommandTarget) -> RunFolder | None:
    """The run folder of the session's owner, else the target's. Raises SessionUnreadable."""
    record = target.session.read()
    if record is not None and record.owner is not None:
        return RunFolder(record.owner.run_folder)
    return target.run_folder


@dataclass(frozen=True)
class Run:
    """The model of a run at one moment."""

    model: RunModel
    measured: Measured
    now_mono_s: float  # for a run that has ended or has another host's clock, its last event
    running: bool

    @classmethod
    def of(cls, folder: RunFolder | None) -> Run | None:
        """None if the folder has no events or no readable configuration."""
        if folder is None or not folder.events.exists():
            return None
        try:
            resolved = Resolved.read(folder.path, only_to_look=True)
        except ConfigError as e:
            if folder.resolved_config.exists():
                print(f"warning: the run's progress is not shown: {e}", file=sys.stderr)
            return None
        follower = follower_of(resolved)
        follower.poll()
        model = follower.model
        running = is_running(folder)
        now_s = time.monotonic() if running and other_head(folder) is None else model.last_mono_s
        return cls(model, model.measure(), now_s, running)

    def doing(self, name: str) -> str:
        """What a role is doing. Rank 0 reports for its group."""
        group, _, rank = name.partition(".")
        found = self.model.processes.roles.get(group) if rank in ("", "0") else None
        return "" if found is None else f"  {process_text(found, self.now_mono_s)}"

    def on_cluster(self) -> dict[str, str]:
        """A line for each role that runs on a node or waits for one, by name."""
        lines = {}
        for name, role in self.model.processes.roles.items():
            if role.nodes or role.waits_for_node:
                process = f"  process {role.pid}{on_nodes(role.nodes)}" if role.nodes else ""
                lines[name] = f"{name}{process}{self.doing(name)}"
        return lines


def _session(folder: SessionFolder, record: SessionRecord) -> dict[str, Any]:
    answer = _ask(folder, record)
    owner, left_s = record.owner, None
    if record.serving.alive() is None:  # another host's clock
        left_s = None if answer is None else answer.get("ttl_left_s")
    elif owner is None and record.unowned_since_boot_s is not None:
        left_s = round(record.unowned_since_boot_s + record.retain_ttl_s - boot_s(), 1)
    return {
        "state": state_of(record, answers=answer is not None),
        "owner": None if owner is None else {"attempt": owner.attempt, **_process(owner)},
        "serving": {**_process(record.serving), "url": record.serving.url},
        "admission": None if answer is None else answer.get("admission"),
        "version": None if answer is None else answer.get("version"),
        "transport": None if answer is None else answer.get("transport"),
        "relays": [] if answer is None else answer.get("relays", []),
        "trainers": [{"name": t.name, **_process(t)} for t in record.trainers],
        "retain_ttl_s": record.retain_ttl_s,
        "ttl_left_s": left_s,
        "engines": _recorded(folder, record) if answer is None else answer.get("engines", []),
    }


def state_of(record: SessionRecord, *, answers: bool) -> str:
    if record.serving.alive() is False:
        return "serving has died"
    if not answers:
        return "serving does not answer"
    if record.by_hand:
        return "by hand"
    if record.owner is None:
        return "kept"
    return {True: "owned", False: "owner has died", None: "owned on another host"}[
        record.owner.alive()
    ]


def _process(of: HostProcess) -> dict[str, Any]:
    return {"pid": of.pid, "host": of.host, "alive": of.alive()}


def _ask(folder: SessionFolder, record: SessionRecord) -> dict[str, Any] | None:
    """The serving role's status, or None if it does not answer."""
    alive = record.serving.alive()
    if alive is False or (alive is None and folder.cluster() is None):  # it listens on loopback
        return None
    client = client_of(folder, record.serving)
    try:
        return client.get("/v1/status", deadline_s=ANSWER_TIMEOUT_S)
    except (RoleUnreachable, RoleRefused):
        return None
    finally:
        client.close()


def _recorded(folder: SessionFolder, record: SessionRecord) -> list[dict[str, Any]]:
    elsewhere = record.serving.alive() is None
    return [
        {
            "slot": r.slot,
            "state": "unknown" if r.node or elsewhere else "alive" if r.alive else "dead",
            "pid": r.main.pid,
            "start_time": r.main.start_time,
            "url": r.url,
        }
        | ({"node": r.node} if r.node else {})
        for r in EngineRecords(folder.engines).read()
    ]


def _roles(folder: RunFolder) -> list[dict[str, Any]]:
    def alive(role: RoleAddress) -> bool:
        """On another host of a cluster, every role but serving ends with the job."""
        if role.name != SERVING and host_on_cluster(folder, role.name) is not None:
            return is_running(folder)
        return role.alive()

    return [
        {"name": r.name, "pid": r.pid, "alive": alive(r), "attempt": r.attempt, "url": r.url}
        | ({} if r.host == socket.gethostname() else {"host": r.host})
        for r in ([] if is_new_copy(folder) else folder.roles())
    ]


def _last_step(folder: RunFolder) -> int | None:
    last = JsonlTail(folder.metrics, parse=read_row).last(1)
    return last[0]["step"] if last else None


def show(found: dict[str, Any], run: Run | None = None) -> list[str]:
    """The result of `status` as lines of text."""
    lines = [
        _line("session", f"{found['session']} ({found['rule']})"),
        _line("run folder", found["run_folder"] or "unknown"),
        _line("last step", "none" if found["last_step"] is None else found["last_step"]),
        _line("state", "no session" if found["state"] == "none" else found["state"]),
    ]
    if found.get("paused"):
        lines.append(_line("paused", found["paused"]))
    if found.get("trouble"):
        lines.append(_line("trouble", first_line(found["trouble"])))
    if run is not None:
        rows = run_rows(run.model, run.measured, run.now_mono_s, run.running)
        lines += [_line(label, text) for label, text in rows]
    if "serving" in found:
        lines += _session_lines(found)
    doing = run.doing if run is not None else lambda name: ""
    # The last events of a killed job would list processes that are gone.
    on_cluster, nodes = (
        (run.on_cluster(), run.model.node_table()) if run and run.running else ({}, {})
    )
    lines += [
        _line(
            "role",
            f"{r['name']}  process {r['pid']}{on_nodes([r.get('host')])}, attempt {r['attempt']}"
            f"{_dead(r)}{doing(r['name'])}{_at(r, found['run_folder'])}",
        )
        for r in found["roles"]
        if r["name"] not in on_cluster
    ]
    lines += [
        _line("role", f"{t['name']}  process {t['pid']}{_dead(t)}{doing(t['name'])}")
        for t in found.get("trainers", [])
    ]
    listed = {server["name"] for server in found.get("relays", [])}
    lines += [_line("role", text) for name, text in on_cluster.items() if name not in listed]
    for node, (state, roles) in nodes.items():
        lines.append(_line("node", f"{first_line(node)}  {state}  {', '.join(roles)}".rstrip()))
    if found["note"] is not None:
        lines.append(_line("note", found["note"]))
    return lines


def _at(role: dict[str, Any], run_folder: str) -> str:
    """The URL of a role that users can query. The status page's has its token, for the owner."""
    if role["name"] == SUPERVISOR and role["url"]:
        with contextlib.suppress(OSError):
            return f"  {link_of(role['url'], RunFolder(run_folder).secret())}"
    return f"  {role['url']}" if role["name"] in (INSPECTOR, SUPERVISOR) else ""


def _session_lines(found: dict[str, Any]) -> list[str]:
    owner, serving = found["owner"], found["serving"]
    lines = [
        _line("owner", "none" if owner is None else f"process {owner['pid']}{_dead(owner)}"),
        _line(
            "serving", f"process {serving['pid']}, {serving['url'] or 'starting'}{_dead(serving)}"
        ),
    ]
    admission = found["admission"]
    if admission is not None:
        lines.append(
            _line("admission", admission if admission == "open" else f"closed: {admission}")
        )
    if found["ttl_left_s"] is not None:
        lines.append(_line("ends in", duration(max(0.0, found["ttl_left_s"]))))
    if found["transport"] is not None:
        lines.append(_line("transport", found["transport"]))
    lines += [_line("relay", _weight_server_text(server)) for server in found["relays"]]
    several = len({e.get("group") for e in found["engines"]}) > 1
    for e in found["engines"]:
        parts = [e.get("name", f"engine-{e['slot']}"), e.get("group") if several else None]
        parts += [f"on {e['host']}" if "host" in e else e.get("duty"), e["state"]]
        parts += [f"version {e['version']}" if e.get("version") is not None else None]
        parts += [_process_on_nodes(e) if e["pid"] is not None else None]
        parts += [f"restarts {e['restarts']}" if e.get("restarts") else None, e.get("reason")]
        lines.append(_line("engine", "  ".join(str(t) for t in parts if t)))
    return lines


def _process_on_nodes(entry: dict[str, Any]) -> str:
    return f"process {entry['pid']}{on_nodes(entry.get('nodes') or [entry.get('node')])}"


def _weight_server_text(server: dict[str, Any]) -> str:
    parts = [server["name"]]
    parts.append("down" if server["pid"] is None else _process_on_nodes(server))
    held = ", ".join(map(str, server["holds"]))
    parts.append(f"holds step {held}" if held else "holds no version")
    parts.append(f"restarts {server['restarts']}" if server["restarts"] else "")
    return "  ".join(t for t in [*parts, server["problem"]] if t)


def _line(name: str, text: Any) -> str:
    return f"{name:<11}{text}"


def _dead(of: dict[str, Any]) -> str:
    return {True: "", False: " (dead)", None: " (another host)"}[of["alive"]]


def list_sessions() -> list[dict[str, Any]]:
    """All sessions of this user on this machine. An unreadable one has the reason."""
    found = []
    for session in SessionFolder.all():
        try:
            found.append(status(CommandTarget.of(session.id)))
        except SessionUnreadable as e:
            found.append({"session": session.id, "state": f"unreadable: {e}"})
    return found


def main_status(target: CommandTarget | None, as_json: bool) -> None:
    """`torchtitan status`. Without a target, list all sessions. Raises SessionUnreadable."""
    if target is not None:
        run = Run.of(folder_of(target))
        found = status(target, run)
        print(text_of(found, indent=1) if as_json else "\n".join(map(printable, show(found, run))))
        return
    sessions = list_sessions()
    if as_json:
        print(text_of(sessions, indent=1))
    elif not sessions:
        print("no serving session of this user on this machine")
    for each in [] if as_json else sessions:
        print(f"{each['session']:<32}{each['state']:<24}{each.get('run_folder') or ''}")
