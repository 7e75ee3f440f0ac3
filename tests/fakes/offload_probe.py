"""After each offload, a rank writes what it still holds to RUN/offload-<replica>.<rank>.jsonl.

It looks at every tensor in the process, not at the list that the product keeps.
"""

from __future__ import annotations

import gc
import json
import os
from pathlib import Path

import torch

from torchtitan_rl_ft.trainer.colocation.offload import Offload


def held_bytes(but: list[torch.Tensor]) -> int:
    gc.collect()  # as an offload does on a GPU
    plain = (torch.Tensor, torch.nn.Parameter)
    tensors = [o for o in gc.get_objects() if type(o) in plain and o.device.type == "cpu"]
    storages = {t.untyped_storage() for t in tensors} - {t.untyped_storage() for t in but}
    return sum(storage.nbytes() for storage in storages)


def install() -> None:
    offload = Offload.offload

    def probed(self: Offload) -> int:
        moved = offload(self)
        buffers = [self._rest_buffer, *self.host_copy.buffers]
        on_host = [t for buffer in buffers for t in buffer.tensors.values()]
        name = f"offload-{os.environ['TORCHTITAN_RL_FT_REPLICA_ID']}.{os.environ['RANK']}.jsonl"
        with open(Path(os.environ["TORCHTITAN_RL_FT_RUN"]) / name, "a") as f:
            f.write(json.dumps({"moved": moved, "held": held_bytes(but=on_host)}) + "\n")
        return moved

    Offload.offload = probed
