"""Interpreters with optional libraries, for `environment.python`. Each is a virtual environment in
the user's cache that sees none of the tests' own packages."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "torchtitan_rl_ft"
INSTALL_S = 600
"""Allow for this in the timeout of a test that may be the first to ask for an interpreter."""

NO_SERVICES = {
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "LANGSMITH_TRACING_V2": "false",  # which overrides the other spellings
    "LANGSMITH_GATEWAY": "false",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "OPENAI_API_KEY": "",
    # LiteLLM would download each of these lists.
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
    "LITELLM_LOCAL_AUTOROUTER_PRESETS": "True",
    "LITELLM_LOCAL_BLOG_POSTS": "True",
    "LITELLM_LOCAL_POLICY_TEMPLATES": "True",
}
"""Keeps the agent frameworks from their hosted services."""


def interpreter(name: str, *requirements: str) -> Path:
    """The Python of the environment `name`. It is built again when the requirements change."""
    venv = CACHE / f"libraries-{name}"
    python, stamp = venv / "bin" / "python", venv / "installed.txt"
    wanted = "\n".join([sys.version, *requirements])
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(f"{venv}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (python.exists() and stamp.exists() and stamp.read_text() == wanted):
            _run("venv", "--clear", "--without-pip", str(venv))
            _run("pip", "--python", str(python), "install", *requirements)
            stamp.write_text(wanted)
    return python


def agent_frameworks() -> Path:
    """Run these libraries with `NO_SERVICES` in their environment."""
    return interpreter(
        "agents",
        "openai-agents==0.30.0",
        "langchain==1.7.1",
        "langchain-openai==1.8.11",
        "langgraph==1.3.6",
        "smolagents[openai]==1.26.0",
    )


def remote_clients() -> Path:
    """Run these libraries with `NO_SERVICES` in their environment."""
    return interpreter("clients", "mini-swe-agent==3.1.0", "anthropic==2.25.0")


def verifiers() -> Path:
    return interpreter("verifiers", "verifiers==0.4.0", "renderers==0.4.1")


def _run(*arguments: str) -> None:
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_S)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr
