"""The process that calls one reward function, in its main thread. It speaks the JSON lines of
`pool.py`; `functions.py` is the other end."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import sys
import traceback
from dataclasses import asdict
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.plugin_spec import PluginSpec
from torchtitan_rl_ft.plugins import loading
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.rewards.conventions import SIGNATURES, Call, detect
from torchtitan_rl_ft.rewards.scores import Score

MAX_ERROR_CHARS = 500


class Worker:
    def __init__(self, spec: str, seed: int, model_path: str, args: dict[str, Any]) -> None:
        """Raises ConfigError."""
        self._loop = asyncio.new_event_loop()  # one for all calls: clients may be bound to it
        asyncio.set_event_loop(self._loop)
        self._args = args
        self._function: Any = loading.find("rl.reward", spec)
        self._options = {k: _typed(v) for k, v in PluginSpec.parse(spec).options.items()}
        if inspect.isclass(self._function):
            tokenizer = Tokenizer.from_file(f"{model_path}/tokenizer.json")
            context = PluginContext(seed, tokenizer, Path(model_path))
            self._function, self._options = loading.load("rl.reward", spec, context), {}
        convention = detect(self._function) if callable(self._function) else None
        if convention is None:
            raise ConfigError(
                f"rl.reward = {spec!r}: cannot tell how to call it. Name its parameters "
                f"{SIGNATURES}"
            )
        self.convention = convention

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        request["prompt"] = Prompt.from_json(request["prompt"])
        request["responses"] = [Response(**response) for response in request["responses"]]
        call = Call(**request, args=self._args, options=self._options)
        try:
            result = self._awaited(self.convention.call(self._function, call))
            results = result if self.convention.batched else [result]
            return {"scores": [asdict(Score.of(each)) for each in results]}
        except Exception as e:  # the user's code
            error = f"raised {loading.describe_error(e)}"[:MAX_ERROR_CHARS]
            return {"error": error, "traceback": traceback.format_exc()[-20 * MAX_ERROR_CHARS :]}

    def close(self) -> None:
        if callable(close := getattr(self._function, "close", None)):
            self._awaited(close())

    def _awaited(self, result: Any) -> Any:
        return self._loop.run_until_complete(result) if inspect.isawaitable(result) else result


def _typed(option: str) -> Any:
    try:
        return json.loads(option)
    except ValueError:
        return option


def main() -> None:
    # The function and its subprocesses must neither read requests nor print into the answers.
    requests, answers = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    try:
        worker = Worker(**json.loads(sys.argv.pop()))
    except ConfigError as e:
        print(json.dumps({"error": str(e)}), file=answers)
        return
    convention = worker.convention
    print(json.dumps({"convention": convention.name, "batched": convention.batched}), file=answers)
    for line in requests:
        print(json.dumps(worker.answer(json.loads(line))), file=answers)
    worker.close()


if __name__ == "__main__":
    main()
