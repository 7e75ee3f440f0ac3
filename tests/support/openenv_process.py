"""Runs openenv_server.py on loopback."""

import contextlib
import os
import socket
import subprocess
from pathlib import Path

import httpx
from optional_libraries import interpreter

SERVER = Path(__file__).with_name("openenv_server.py")
OFFLINE = {"GRADIO_ANALYTICS_ENABLED": "False", "FASTMCP_CHECK_FOR_UPDATES": "off"}


@contextlib.contextmanager
def serve(port=0, quizzes=10**9):
    """After so many episodes of the quiz, its resets hang."""
    python = interpreter("openenv", "openenv==0.10.0")
    with socket.create_server(("127.0.0.1", port)) as listener:
        url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        process = subprocess.Popen(
            [python, "-I", SERVER, str(fd), str(quizzes)], pass_fds=[fd], env=os.environ | OFFLINE
        )
    try:
        httpx.get(f"{url}/walk/health", timeout=180, trust_env=False).raise_for_status()
        yield url
    finally:
        process.kill()
        process.wait()
