"""Resumes the run that a release left, and collects what the job shows while it runs."""

import json
import time
import urllib.error
import urllib.request
from dataclasses import dataclass, field

import psutil
from prometheus_client.parser import text_string_to_metric_families

from .harness import TOKEN, read_lines

GENERATE = {
    "request_id": "released",
    "input_ids": [3, 4],
    "n": 2,
    "sampling": {"max_new_tokens": 2},
    "seeds": [1, 2],
    "timeout_s": 60,
}


@dataclass
class Observed:
    documents: dict = field(default_factory=dict)  # JSON by command, route or file
    prometheus: dict = field(default_factory=dict)  # metric -> [type, *labels]
    methods: dict = field(default_factory=dict)  # (role, route) -> Allow header
    without_token: dict = field(default_factory=dict)  # role -> HTTP status
    page: str = ""
    exit_codes: list = field(default_factory=list)
    steps: int = 0


def request(url, method="GET", body=None, token=TOKEN):
    """Returns status, headers and text."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    data = None if body is None else json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        reply = opener.open(urllib.request.Request(url, data, headers, method=method), timeout=90)
    except urllib.error.HTTPError as error:
        reply = error
    with reply:
        return reply.status, reply.headers, reply.read().decode()


def text_of(url, *arguments):
    status, _, text = request(url, *arguments)
    assert status == 200, f"{url}: {status} {text}"
    return text


def resume(workspace):
    """Resume, lose two roles, stop at SIGTERM, then finish with the session that was kept.

    A script's run first resumes without the script, and at the end with it."""
    seen = Observed()
    if workspace.has_usable_objects():
        workspace.start("run", "--run-folder", "run")
    else:
        workspace.start_job()
    workspace.wait_for(
        lambda: workspace.step() > 8 and workspace.metrics()[-1]["participants"] == 2
    )
    heal_a_group(workspace)
    workspace.output("chaos", "run", "kill rollout")
    workspace.wait_steps(3)
    observe(workspace, seen)
    workspace.job.terminate()
    seen.exit_codes.append(workspace.exit_code())

    age_session(workspace)
    seen.steps = workspace.step() + 2
    changes = ("--fault_tolerance.replica_groups", 1, "--checkpoint.interval", 1)
    workspace.start_job("--training.steps", seen.steps, *changes)
    seen.exit_codes.append(workspace.exit_code())
    for name in workspace.release.json_files:
        assert (file := workspace.run / name).exists(), workspace.log()
        if file.suffix == ".jsonl":
            seen.documents[name] = read_lines(file)[-16:]  # the release wrote the first ones
        else:
            seen.documents[name] = json.loads(file.read_text())
    seen.documents["metrics.jsonl"] = workspace.metrics()[8:]
    seen.documents["finished: report --json"] = workspace.json("report", "run")
    return seen


def heal_a_group(workspace):
    """Reports list recoveries only after a heal, and groups that start together need none."""

    def heals():
        return sum(event["kind"] == "heal" for event in read_lines(workspace.run / "events.jsonl"))

    before = heals()
    workspace.output("chaos", "run", "kill trainer-1")
    workspace.wait_for(lambda: heals() > before)
    workspace.wait_steps(2)
    workspace.wait_for(lambda: workspace.metrics()[-1]["participants"] == 2)


def observe(workspace, seen):
    urls = {role["name"]: role["url"] for role in workspace.json("status", "run")["roles"]}
    scrape = f"{urls['supervisor']}/metrics"
    workspace.wait_for(lambda: 'rl_ft_outages_total{role="rollout"} 1' in text_of(scrape))
    for _ in range(4):  # the gauges are those of the last step, and a step may lack some
        workspace.wait_steps(1)
        for family in text_string_to_metric_families(text_of(scrape)):
            labels = {label for sample in family.samples for label in sample.labels}
            seen.prometheus[family.name] = [family.type, *sorted(labels)]
    for command in ("status", "report"):
        seen.documents[f"{command} --json"] = workspace.json(command, "run")
    seen.page = text_of(f"{urls['supervisor']}/")
    for role, route in map(str.split, workspace.release.json_routes):
        seen.without_token.setdefault(role, request(urls[role] + route, token=None)[0])
        seen.documents[f"{role} {route}"] = json.loads(text_of(urls[role] + route))
    for route, body in {"/v1/generate": GENERATE, "/v1/check": {"timeout_s": 60}}.items():
        seen.documents[f"serving {route}"] = json.loads(
            text_of(urls["serving"] + route, "POST", body)
        )
    for role, _, routes in workspace.release.other_routes:  # OPTIONS does not call them
        for route in routes.split():
            _, headers, _ = request(f"{urls[role]}/v1/{route}", "OPTIONS")
            seen.methods[role, route] = headers.get("Allow", "")


def age_session(workspace):
    """Make the kept session one of the release: its record, with a serving role that has died."""
    serving = workspace.json("status", "run")["serving"]
    psutil.Process(serving["pid"]).kill()
    workspace.wait_for_session("serving has died")
    record = json.loads((workspace.path / "session/session.json").read_text())
    record |= {"warden": None, "unowned_since_boot_s": time.clock_gettime(time.CLOCK_BOOTTIME)}
    draft = workspace.path / "session.json"
    draft.write_text(json.dumps(record))
    draft.replace(workspace.sessions / "released/session.json")
