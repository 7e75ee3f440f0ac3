"""An agent's requests that the policy does not answer: token counts, and those for a frozen group.

    Endpoint -> Asides -- socket --> rewards/questions.py -> rollout/asides.py

They are no turns of the episode, so they bypass `step`, and may come at any time.
"""

from __future__ import annotations

import faulthandler
import functools
import hashlib
import json
import threading
import time
from collections import Counter

from torchtitan_rl_ft.task.environments.asking import Asking, call_id
from torchtitan_rl_ft.task.environments.exchanges import Attempt, Exchange, Exchanges
from torchtitan_rl_ft.task.environments.openai_format import (
    MODEL,
    SAMPLING,
    Answer,
    ContextFull,
    Json,
    Refusal,
    Request,
)
from torchtitan_rl_ft.task.rewards.judge import JudgeError, put


class Asides:
    def __init__(self, settings: Asking, episode: Exchanges) -> None:
        """A refusal fails the episode through `episode`, which has the requests for the policy."""
        self._ticket, self._rules, self._mask = settings.ticket, settings.rules, settings.mask
        self._episode = episode
        self.groups = {name: Exchanges() for name in settings.frozen_groups if name != MODEL}
        self._lock = threading.Lock()
        self._asked: Counter[str] = Counter()
        self._waits, self._since_s, self._waited_s = 0, 0.0, 0.0

    @property
    def timed_out(self) -> bool:
        return any(each.timed_out for each in self.groups.values())

    def waited_s(self) -> float:
        """The time so far in which the agent has waited for the rollout role."""
        with self._lock:
            return self._waited_s + (time.monotonic() - self._since_s if self._waits else 0.0)

    def group_of(self, body: Json) -> str:
        """The frozen group that a request names, or nothing for the policy. Raises Refusal, because
        a misspelled group would have its replies written by the policy, and trained."""
        name = str(body.get("model") or MODEL)
        if name in self.groups:
            return name
        if name == MODEL or not self.groups or not self._rules.reads_parameters:
            return ""
        known = ", ".join(map(repr, [MODEL, *self.groups]))
        raise Refusal("model_not_found", f"there is no model {name!r}: name one of {known}", 404)

    def count(self, group: str, request: Request) -> int:
        """The number of tokens that the model would see. Raises Refusal."""
        return self._put(self._chat(group, request))["prompt_tokens"]

    def complete(self, group: str, request: Request, body: Json, attempt: Attempt) -> Answer:
        """Waits for a frozen group's answer. Raises like `Exchanges.complete`."""
        sampling = {name: body[name] for name in sorted(SAMPLING) if body.get(name) is not None}
        chat = self._chat(group, request) | {"sampling": sampling}
        same = [group, request.digest(self._mask), request.parameters, sampling]
        digest = hashlib.sha256(json.dumps(same, sort_keys=True).encode()).hexdigest()[:16]

        def begin(exchange: Exchange) -> None:
            with self._lock:
                self._asked[digest] += 1
                key = f"{digest}{self._asked[digest]:x}"
            work = functools.partial(self._answer, exchange, chat | {"key": key})
            threading.Thread(target=work, daemon=True).start()

        return self.groups[group].complete(request, attempt, begin)

    def end(self) -> None:
        for each in self.groups.values():
            each.end()

    def _chat(self, group: str, request: Request) -> Json:
        request = request.under(self._rules)
        fields = {name: getattr(request, name) for name in ("tools", "arguments", "stop")}
        fields |= {"max_tokens": request.max_tokens, "parallel_calls": request.parallel_calls}
        return {"group": group, "messages": request.prompt(), **fields}

    def _answer(self, exchange: Exchange, chat: Json) -> None:
        exchanges = self.groups[chat["group"]]
        try:
            reply = self._put(chat)
        except Refusal as refusal:
            self._episode.refuse(refusal)
            return exchanges.refuse(refusal)
        if reply["exceeded"]:
            return exchanges.answer(
                exchange, ContextFull(reply["prompt_tokens"], reply["exceeded"])
            )
        for number, call in enumerate(reply["message"].get("tool_calls", ())):
            call["id"] = call_id(chat["key"], number)
        del reply["exceeded"]
        return exchanges.answer(exchange, Answer(id=chat["key"], model=chat["group"], **reply))

    def _put(self, chat: Json) -> Json:
        if self._ticket is None:
            raise Refusal("server_error", "this command cannot count tokens or ask a frozen group")
        self._count_wait(1)
        try:
            # Only the pool knows how long a group makes the agent wait, so it alone limits calls.
            return json.loads(put([self._ticket], chat, faulthandler.cancel_dump_traceback_later))
        except JudgeError as e:
            raise Refusal("invalid_request", str(e)) from e
        except OSError as e:
            raise Refusal("server_error", f"cannot reach the rollout role: {e}") from e
        finally:
            self._count_wait(-1)

    def _count_wait(self, change: int) -> None:
        with self._lock:
            now_s = time.monotonic()
            self._waited_s += now_s - self._since_s if self._waits else 0.0
            self._waits, self._since_s = self._waits + change, now_s
