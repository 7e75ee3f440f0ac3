"""Real serving roles with weight servers, one after the other, and a test as their trainer."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

from images import Policy
from policies import write_policy
from serving_role import ServingRole, end_sessions, start_serving

LIMIT_S = 60.0


class RelayRun:
    """`rollout` and `weights` apply to all roles."""

    def __init__(self, folder: Path, **rollout: Any) -> None:
        self.folder, self.memory = folder, folder / "memory"
        self.memory.mkdir()
        self._rollout = rollout
        self._roles: list[ServingRole] = []
        self._written: dict[Path, dict[str, Any]] = {}
        self.weights: dict[str, Any] = {"memory_folder": str(self.memory), "piece_mb": 1}

    def start(self, **rollout: Any) -> ServingRole:
        settings = {"weight_transport": "memory", **self._rollout, **rollout}
        self._roles.append(start_serving(self.folder, weights=self.weights, **settings))
        return self._roles[-1]

    def publish(self, role: ServingRole, step: int, **policy: Any) -> dict[str, Any]:
        """Waits until all living engines serve it."""
        return self.announce(role, self.offer(role, step, **policy), wait="all")

    def offer(self, role: ServingRole, step: int, **changes: Any) -> Path:
        """Write a policy into a weight server. Returns a folder with the same weights."""
        folder, _ = write_policy(self.folder / "trainer", role.model, step, **changes)
        policy = Policy.read(folder)
        reserved = role.client.post("/v1/reserve", policy.reserve_body(), deadline_s=LIMIT_S)
        self._written[folder] = policy.upload(reserved)
        return folder

    def announce(self, role: ServingRole, folder: Path, wait: str) -> dict[str, Any]:
        body = {**self._written[folder], "wait": wait, "deadline_s": LIMIT_S}
        return role.client.post("/v1/publish", body, deadline_s=LIMIT_S + 5)

    def relay_memory(self) -> list[Path]:
        return [p for p in self.memory.glob("*/*/relay-0") if p.is_dir()]

    def close(self) -> None:
        for role in self._roles:
            if role.process.poll() is None:
                role.process.send_signal(signal.SIGTERM)
                role.process.wait(30)
            role.client.close()
        end_sessions(self.folder)
