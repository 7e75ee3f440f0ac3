"""A data source with one prompt that crashes a real SGLang engine, through its --forward-hooks."""

import os
from dataclasses import replace

from poison_plugins import TenPrompts

TEXT = "97531864>"


class Source(TenPrompts):
    def next(self, n):
        return [replace(p, text=TEXT) if p.index == 5 else p for p in super().next(n)]


def crash_on(config):
    """A hook for the embedding, which ends the scheduler when it reads the tokens `ids`."""

    def hook(module, inputs, output):
        if bytes(config["ids"]) in bytes(inputs[0].tolist()):
            os._exit(1)

    return hook
