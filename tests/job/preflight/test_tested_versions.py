"""One table of tested versions serves `run`, `check` and `doctor`, and agrees with what we ship."""

import json
import os
import re
import subprocess
import sys
import threading
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from bootstrap import lock
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight import runner
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.models.platform import sglang_cpu, versions
from torchtitan_rl_ft.models.platform.versions import LOCKED
from torchtitan_rl_ft.serving.engines.external import EXTERNAL_API_KEY_ENV

ROOT = Path(__file__).parents[3]
LIBRARIES = versions.Tested._fields
UNKNOWN = f"sglang 0.9.dev1 has not been tested, only {LOCKED.sglang}"


def pretend_installed(folder, **libraries):
    """Write these versions into `folder`, as packages that fail when they are imported."""
    for name, version in libraries.items():
        (info := folder / f"{name}-{version}.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        (folder / name).mkdir()
        (folder / name / "__init__.py").write_text("raise AttributeError('a name has moved')")
    return folder


def run_with(folder, *arguments):
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(folder), *sys.path])}
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=env, cwd=folder, capture_output=True, text=True)


def found(name, command, *keys, quick=False):
    """The verdicts and texts of one check, if `command` runs it."""
    start = Start(resolve(["--job.config_file=rl_ft_debug.toml", *keys]), command, quick=quick)
    checks = [check for check in runner.selected(start) if check.name == name]
    return [(f.ok, f.text) for check in checks for f in runner.findings(start, check)]


# The table


def test_the_table_is_what_the_lock_installs():
    pins = dict(re.findall(r"^([\w-]+)==(\S+)", (ROOT / lock.LOCK).read_text(), re.MULTILINE))
    assert {name: pins[name] for name in LIBRARIES} == LOCKED._asdict()


@pytest.mark.parametrize("name", LIBRARIES)
def test_the_requirements_allow_only_the_tested_version(name):
    project = tomllib.loads((ROOT / lock.PYPROJECT).read_text())["project"]
    lines = sum(project["optional-dependencies"].values(), project["dependencies"])
    [allowed] = [need.specifier for need in map(Requirement, lines) if need.name == name]
    assert str(allowed) == f"=={versions.tested(name)}"


def test_the_manual_has_the_table():
    assert f"| {' | '.join(LOCKED)} |" in (ROOT / "docs/reference/install.md").read_text()


# This interpreter


@pytest.mark.parametrize("command", [Command.RUN, Command.CHECK])
@pytest.mark.parametrize(
    ("libraries", "warning"),
    [
        (LOCKED._asdict(), None),
        (LOCKED._asdict() | {"torch": f"{LOCKED.torch}+cpu"}, None),
        (LOCKED._asdict() | {"sglang": "0.9.dev1"}, UNKNOWN),
        (LOCKED._asdict() | {"torch": "2.99.0"}, "torch 2.99.0 has not been tested"),
        (LOCKED._asdict() | {"torchft": "9.0"}, "torchft 9.0 has not been tested"),
    ],
)
def test_an_untested_library_gets_one_warning(monkeypatch, command, libraries, warning):
    monkeypatch.setattr(versions, "installed", libraries.get)
    results = [(ok, warning in text) for ok, text in found("libraries", command)]
    assert results == ([(None, True)] if warning else [])


def test_this_sglang_does_not_matter_to_engines_with_another_interpreter(monkeypatch):
    monkeypatch.setattr(versions, "installed", (LOCKED._asdict() | {"sglang": "0.9.dev1"}).get)
    assert found("libraries", Command.RUN, f"--rollout.engine_python={sys.executable}") == []


@pytest.mark.parametrize(
    "arguments",
    [
        "-m torchtitan_rl_ft run rl_ft_debug.toml",
        "-m torchtitan_rl_ft check rl_ft_debug.toml",
        "-m torchtitan_rl_ft preview --job.module=torchtitan_rl_ft --job.config=base",
        "-m torchtitan_rl_ft export outputs out",
        "-m torchtitan_rl_ft.config_registry",
    ],
)
def test_another_torchtitan_gets_one_error_before_its_import(tmp_path, arguments):
    done = run_with(pretend_installed(tmp_path, torchtitan="0.5.0"), *arguments.split())
    assert done.returncode and done.stderr.splitlines() == [
        "torchtitan: error: torchtitan 0.5.0 is installed, but this package works only with 0.3.0: "
        "pip install torchtitan==0.3.0"
    ]


def test_doctor_reports_another_torchtitan_and_only_notes_another_sglang(tmp_path):
    folder = pretend_installed(tmp_path, torchtitan="0.5.0", sglang="0.9.dev1")
    done = run_with(folder, "-m", "torchtitan_rl_ft", "doctor", "--json")
    findings = {f["name"]: f for f in json.loads(done.stdout)["findings"]}
    assert done.returncode == ExitCode.FAILED
    assert [name for name, f in findings.items() if f["ok"] is False] == ["torchtitan"]
    assert findings["torchtitan"]["mend"].endswith("pip install torchtitan==0.3.0")
    assert findings["sglang"]["text"] == UNKNOWN


# rollout.engine_python


def test_an_engine_that_crashes_on_an_untested_sglang_names_it_in_its_last_line(tmp_path):
    folder = pretend_installed(tmp_path, sglang="0.9.dev1", torch="2.99.0")
    lines = run_with(folder, sglang_cpu.__file__).stderr.splitlines()
    assert lines[0] == f"torchtitan: warning: {UNKNOWN}"
    assert "a name has moved" in lines[-1] and UNKNOWN in lines[-1]


@pytest.mark.parametrize("command", [Command.RUN, Command.CHECK, Command.DOCTOR])
def test_another_interpreter_is_asked_for_its_sglang(tmp_path, monkeypatch, command):
    monkeypatch.setenv("PYTHONPATH", str(pretend_installed(tmp_path, sglang="0.9.dev1")))
    [(ok, text)] = found("interpreter", command, f"--rollout.engine_python={sys.executable}")
    assert ok is None and text.startswith(f"{UNKNOWN}: rollout.engine_python")


def test_the_tested_sglang_needs_the_tested_torch(tmp_path, monkeypatch):
    site = pretend_installed(tmp_path, sglang=LOCKED.sglang, torch="2.99.0")
    monkeypatch.setenv("PYTHONPATH", str(site))
    [(ok, text)] = found("interpreter", Command.CHECK, f"--rollout.engine_python={sys.executable}")
    assert ok is None and f"only with torch {LOCKED.torch}, not 2.99.0" in text


def wrapper(folder, body):
    (script := folder / "python").write_text(f"#!/bin/sh\n{body}\n")
    script.chmod(0o755)
    return f"--rollout.engine_python={script}"


def test_only_the_full_checks_run_a_wrapper_script(tmp_path):
    site, ran = pretend_installed(tmp_path / "site", sglang="0.9.dev1"), tmp_path / "ran"
    key = wrapper(tmp_path, f'echo hello | tee {ran}; PYTHONPATH={site} {sys.executable} "$@"')
    assert found("interpreter", Command.RUN, key) == []
    assert found("interpreter", Command.CHECK, key, quick=True) == [] and not ran.exists()
    [(ok, text)] = found("interpreter", Command.CHECK, key)
    assert ok is None and text.startswith(UNKNOWN)


def test_a_wrapper_that_does_not_pass_on_a_command_is_no_fault(tmp_path):
    key = wrapper(tmp_path, "echo 'usage: python FILE 1.2.3'; exit 2")
    assert found("interpreter", Command.CHECK, key) == []
    [(ok, text)] = found("interpreter", Command.DOCTOR, key)
    assert ok is None and "reports no version of sglang" in text


# External engines


@pytest.fixture
def server(monkeypatch):
    """A server whose /server_info answers with its `info`, if the request has the API key."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            allowed = self.path == "/server_info" and self.headers["Authorization"] == "Bearer k"
            self.send_response(200 if allowed else 401)
            self.end_headers()
            self.wfile.write(json.dumps(self.server.info).encode())

    monkeypatch.setenv(EXTERNAL_API_KEY_ENV, "k")
    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()
        yield http
        http.shutdown()


@pytest.mark.parametrize(
    ("info", "ok", "text"),
    [
        ({"version": LOCKED.sglang, "admin_api_key": "hidden"}, True, f"sglang {LOCKED.sglang}"),
        ({"version": LOCKED.sglang, "admin_api_key": None}, None, "start it with --admin-api-key"),
        ({"version": "0.9.dev1"}, None, UNKNOWN),
    ],
)
def test_external_servers_are_asked_for_their_sglang(server, info, ok, text):
    server.info = info
    key = f"--rollout.external_urls=http://127.0.0.1:{server.server_port}"
    [finding] = found("external", Command.DOCTOR, key)
    assert finding[0] is ok and text in finding[1]
    assert found("external", Command.CHECK, key) == ([] if ok else [finding])
    assert found("external", Command.RUN, key) == []


@pytest.mark.parametrize(
    ("info", "keys", "remedy"),
    [
        ({"context_length": 8}, [], "--context-length"),
        ({"disable_radix_cache": False}, ["--rollout.pause_mode=in_place"], "radix-cache, or"),
        ({"disable_overlap_schedule": False}, ["--rollout.pause_mode=in_place"], "schedule, or"),
        ({"context_length": None, "disable_radix_cache": False}, [], None),
    ],
)
def test_an_external_server_that_would_give_wrong_samples_is_refused(server, info, keys, remedy):
    server.info = info
    key = f"--rollout.external_urls=http://127.0.0.1:{server.server_port}"
    findings = [(ok, remedy in text) for ok, text in found("external", Command.CHECK, key, *keys)]
    assert findings == [(False, True)] * bool(remedy)


def test_an_external_server_that_is_not_up_yet_is_no_fault():
    key = f"--rollout.external_urls=http://127.0.0.1:{free_port()}"
    assert found("external", Command.CHECK, key) == []
    assert [ok for ok, _ in found("external", Command.DOCTOR, key)] == [None]
