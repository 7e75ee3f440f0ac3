"""A real SGLang server on the CPU that a test runs itself, as a user runs an external engine."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil
from engine_commands import prepared

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands

ADMIN_KEY = "admin-key-of-the-external-server"


@dataclass
class ExternalServer:
    """It keeps its address when it is started again, and reports SGLang's own checksums."""

    argv: list[str]
    env: dict[str, str]
    url: str
    log: Path
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                self.argv, env=self.env, stdout=log, stderr=log, start_new_session=True
            )

    def wait_until_up(self) -> None:
        """Only the test's own timeout limits the wait."""
        assert self.process is not None
        while True:
            assert self.process.poll() is None, self.log.read_text()[-3000:]
            with contextlib.suppress(httpx.TransportError):
                httpx.get(f"{self.url}/model_info", trust_env=False)
                return
            time.sleep(0.1)

    def checksums(self) -> list[dict[str, str]]:
        answer = httpx.post(
            f"{self.url}/weights_checker",
            json={"action": "checksum"},
            headers={"Authorization": f"Bearer {ADMIN_KEY}"},
            timeout=60,
            trust_env=False,
        )
        return [rank["checksums"] for rank in answer.raise_for_status().json()["ranks"]]

    def kill(self) -> None:
        if self.process is None or self.process.poll() is not None:
            return
        children = psutil.Process(self.process.pid).children(recursive=True)
        self.process.kill()
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        self.process.wait()


@contextlib.contextmanager
def external_server(
    folder: Path, model: Path, *arguments: str, python: str = "", admin_key: str = ADMIN_KEY
) -> Iterator[ExternalServer]:
    """Start a server with this interpreter, or with `python`. It comes up in the background."""
    rollout = RolloutSection(engine_python=python, engine_args=list(arguments))
    command = prepared(SGLangCommands(rollout, model, RunFolder(folder), on_cpu=True))
    argv, env = command.nodes[0], command.envs[0]
    if admin_key:
        argv.append(f"--admin-api-key={admin_key}")
    server = ExternalServer(argv, env, command.url, folder / "engine.log")
    server.start()
    try:
        yield server
    finally:
        server.kill()
