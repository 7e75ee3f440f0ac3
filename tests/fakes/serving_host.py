"""Runs the real serving role from sections given as JSON: {"rollout": {...}, "weights": {...},
"run": folder}. With EQUAL_SHARES in its environment, all engines count as equally fast, and no
sample moves to even out their loads."""

from __future__ import annotations

import json
import os
import sys

from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import resolve_overrides
from torchtitan_rl_ft.job.roles.serving import main


def give_equal_shares() -> None:
    from unittest.mock import patch

    from torchtitan_rl_ft.serving.sampling.balancer import Balancer
    from torchtitan_rl_ft.serving.sampling.engine_speed import EngineSpeeds

    patch.object(EngineSpeeds, "weight", lambda *_: 1.0).start()
    patch.object(Balancer, "rebalance", lambda *_: None).start()


if __name__ == "__main__":
    if "EQUAL_SHARES" in os.environ:
        give_equal_shares()
    given = json.loads(sys.argv[1])
    overrides = [
        Override("job.dump_folder", given.pop("run")),
        Override("model.hf_assets_path", given.pop("model")),
        *(Override(f"{name}.{k}", v) for name, keys in given.items() for k, v in keys.items()),
    ]
    sys.exit(main(resolve_overrides(overrides)))
