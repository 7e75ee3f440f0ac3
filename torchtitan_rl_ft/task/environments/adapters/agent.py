"""An agent that owns the loop. Its requests are the observations, and our answers the actions.

reset        start the agent in a thread      -> its first request
step         answer that request with a reply -> its next request, or its end
get_reward   tell it about a limit, if any    -> its result

A request that follows the last exchange of a conversation continues it. Any other opens a new one.
A step may also refuse its request as too long, after which the agent can send another.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import hashlib
import inspect
import threading
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError, listed, near_miss
from torchtitan_rl_ft.task.environments.agent_thread import AgentThread
from torchtitan_rl_ft.task.environments.asking import Ask, Asking, ModelError, Unsupported
from torchtitan_rl_ft.task.environments.endpoint import Endpoint
from torchtitan_rl_ft.task.environments.exchanges import Exchange, first
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.openai_format import (
    MODEL,
    Answer,
    ContextFull,
    Refusal,
    Request,
)
from torchtitan_rl_ft.task.environments.protocol import Environment, Message, Tool
from torchtitan_rl_ft.task.environments.results import BadResult
from torchtitan_rl_ft.task.plugins.awaiting import as_call, end_tasks
from torchtitan_rl_ft.task.plugins.cleanup_code import cleans_up, task_frames
from torchtitan_rl_ft.task.plugins.failures import describe_error, is_network_error, wrapped
from torchtitan_rl_ft.task.plugins.loading import find

GIVEN = ("base_url", "api_key", "model", "messages", "row", "seed", "options")
STOP_S = 1.0
"""An agent that goes on for longer after its episode is interrupted, which costs its worker."""

REPLAY_S = 5.0
"""How long a replay waits for the journal's next request while others wait, beyond twice the time
that this request took to come before."""

SCORING_SHARE = 0.2
"""Of environment.timeout_s: how long an agent may go on after it has found the context full."""

ONE_CALL = "Too many tool calls in one reply: the limit is 1."

Play = Callable[[Endpoint, dict[str, Any], int], Any]
"""Takes the row and the seed. Returns what a reward function does, or an awaitable of that."""


class StillRuns(RuntimeError):
    """The agent has not returned at the end of its episode."""


def load(name: str, options: dict[str, Any]) -> Callable[[], Environment]:
    function = find("environment.agent", name)
    wanted = _wanted(f"environment.agent = {name!r}", function, options)

    def play(endpoint: Endpoint, row: dict[str, Any], seed: int) -> Any:
        if row["prompt"] and not wanted & {"messages", "row"}:
            raise ConfigError(
                f"environment.agent = {name!r} does not see the job's prompt: give it the "
                "parameter messages or row"
            )
        own = copy.deepcopy(options)
        given = (endpoint.base_url, endpoint.api_key, MODEL, list(row["prompt"]), row, seed, own)
        values = own | dict(zip(GIVEN, given, strict=True))
        return function(**{key: values[key] for key in wanted})

    return lambda: AgentEnvironment(play)


def _wanted(where: str, function: Callable[..., Any], options: dict[str, Any]) -> set[str]:
    """The names of the arguments to pass. Raises ConfigError."""
    if inspect.isclass(function):
        raise ConfigError(f"{where} is a class: name a function, or use environment.factory")
    signature, offered = inspect.signature(function), {*GIVEN, *options}
    takes_all = any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values())
    wanted = offered if takes_all else offered & set(signature.parameters)
    if not wanted >= {"base_url", "api_key"}:
        raise ConfigError(f"{where} must take base_url and api_key, and pass them to its client")
    for key in options:
        if key in GIVEN:
            raise ConfigError(f"{where} gets {key} from the job: rename environment.options.{key}")
        if not wanted & {key, "options"}:
            hint = near_miss(key, signature.parameters)
            raise ConfigError(f"{where} has no parameter for environment.options.{key}{hint}")
    try:
        signature.bind(**dict.fromkeys(wanted))
    except TypeError as e:
        names = listed([*GIVEN, "the keys of environment.options"])
        raise ConfigError(f"{where}: {e}. An agent can take {names}") from e
    return wanted


@dataclass
class _Conversation:
    last: Exchange
    request: Request
    """That of `last`, under the job's rules."""

    errors: dict[int, Message] = field(default_factory=dict)
    """The results of the last reply's calls that the agent has not seen, by their place."""


class AgentEnvironment(Asking):
    def __init__(self, play: Play) -> None:
        self._play, self.thread = play, AgentThread()
        self._run: _Run | None = None
        self._conversations: list[_Conversation] = []
        self._before: list[_Conversation] = []
        """The conversations without the request that is being answered."""
        self._follows_journal = True

    def reset(self, row: dict[str, Any], seed: int) -> tuple[list[Message], list[Tool]]:
        run = self._run = _Run(Endpoint(self), seed)
        self.thread.submit(functools.partial(run.main, self._play, row))
        self._conversations, self._follows_journal = [], True
        # An episode needs a reply, even if the agent has returned without waiting for it.
        opening = self._next(run) or first(run.exchanges.unanswered(), self.mask)
        if opening is None:
            raise RuntimeError(
                "the agent returned without a request: pass base_url and api_key to its client, "
                "and turn off any cache of replies"
            )
        prompt = self._place(run, opening)
        self.ask = replace(self.ask, opens=False, tools=[])  # the result has the tools
        return prompt, opening.request.tools

    def step(self, message: Message) -> tuple[list[Message], None, bool]:
        """The agent does not see the calls that must not run, nor a reply that has only those."""
        run, conversation, cue = self._run, self._conversations[self.ask.row], self.cue
        assert run is not None
        if cue.exceeded:
            self._conversations = self._before
            return self._answer(run, conversation, ContextFull(cue.prompt_tokens, cue.exceeded))
        valid, conversation.errors = _split_calls(message, conversation.request.parallel_calls)
        if conversation.errors and not valid:
            ask = self.ask
            self.ask = Ask(ask.row, stop=ask.stop, tool_choice=ask.tool_choice, key=ask.key)
            self.ask = replace(self.ask, max_tokens=ask.max_tokens, corrects=True)
            return list(conversation.errors.values()), None, False
        place = cue.place or f"{self.ask.row} {len(conversation.request.messages)}"
        answer = Answer(
            message | {"tool_calls": valid},
            "tool_calls" if valid else cue.finish_reason,
            hashlib.sha256(f"{run.seed} {place}".encode()).hexdigest()[:16],
            cue.prompt_tokens,
            cue.completion_tokens,
            cue.stop_string,
        )
        return self._answer(run, conversation, answer)

    def get_reward(self) -> Any:
        """Raises ModelError if the agent makes no reward of a limit."""
        run = self._run
        assert run is not None
        run.exchanges.end(at_limit=True)
        asides = run.endpoint.asides
        counted_s = asides.waited_s()
        run.exchanges.wait_for_client(SCORING_SHARE * self.timeout_s)
        # The agent gets back the time for which a frozen group has kept it waiting.
        while (owed_s := asides.waited_s() - counted_s) > 0 and not run.ended.wait(owed_s):
            counted_s += owed_s
        if not run.ended.is_set():
            raise ModelError("the agent did not stop when its episode reached a limit")
        run.check(at_limit=True)
        return run.reward

    def close(self) -> None:
        run, self._run = self._run, None
        if run is not None:
            run.stop()

    def end_requests(self) -> None:
        """Wake the agent's threads that wait for a reply."""
        run = self._run
        if run:
            run.endpoint.end_requests()

    def _answer(
        self, run: _Run, conversation: _Conversation, answer: Answer | ContextFull
    ) -> tuple[list[Message], None, bool]:
        """Answer the conversation's request, and return the result of `step`."""
        run.exchanges.answer(conversation.last, answer)
        refuses = isinstance(answer, ContextFull)
        cuts = isinstance(answer, Answer) and answer.finish_reason == "length"
        run.was_refused |= refuses
        run.was_cut |= cuts
        exchange = self._next(run, at_limit=refuses or cuts)
        return (self._place(run, exchange), None, False) if exchange else ([], None, True)

    def _next(self, run: _Run, *, at_limit: bool = False) -> Exchange | None:
        """The request to answer. None if the agent has ended. Raises if it has failed, unless it
        has just met a limit, or has raised the error of an earlier one: `get_reward` judges that.
        """
        if self.cue.expected and self._follows_journal:
            digest, _, took_s = self.cue.expected.partition(" ")  # END matches no request
            timeout_s = min(REPLAY_S + 2 * float(took_s or 0), self.timeout_s / 2)
            exchange = run.exchanges.find(digest, self.mask, timeout_s)
            if exchange:
                return exchange
            self._follows_journal = False
        exchange = run.exchanges.next(self.mask)
        if exchange:
            return exchange
        return None if at_limit or run.raised_limit() else run.check()

    def _place(self, run: _Run, exchange: Exchange) -> list[Message]:
        """Make `exchange` the last one of its conversation. Returns the messages that are new
        there. Raises Refusal."""
        try:
            request = exchange.request.under(self.rules)
        except Refusal as refusal:
            run.exchanges.refuse(refusal)
            raise
        self._before, took_s = list(self._conversations), exchange.pause_s
        continued = self._continued(request)
        if continued:
            number, news = continued
            old = self._conversations[number]
            self._conversations[number] = _Conversation(exchange, request)
            ask, took_s = Ask(number), exchange.attempt.sent_s - old.last.answered_s
            if self.rules.appends:
                for place, result in old.errors.items():
                    news.insert(place, result)
            else:
                messages, kept = request.prompt(), request.kept(old.request, self.mask)
                echo = messages[kept : len(messages) - len(news)]
                ask = Ask(number, kept=kept, echo=echo, unseen_errors=len(old.errors))
        else:
            ask = Ask(len(self._before), True, request.tools, arguments=request.arguments)
            news = request.prompt()
            self._conversations.append(_Conversation(exchange, request))
        self.ask = replace(
            ask,
            stop=request.stop,
            tool_choice=request.tool_choice,
            max_tokens=request.max_tokens,
            key=f"{request.digest(self.mask)} {max(took_s, 0):.0f}",
        )
        return news

    def _continued(self, request: Request) -> tuple[int, list[Message]] | None:
        """The conversation that `request` continues, and its new messages. With the mask, a clock
        in the prompt gives the same rows whenever it ticks."""
        for mask in (Mask(), self.mask):
            for number, old in enumerate(self._conversations):
                assert isinstance(old.last.answer, Answer)
                news = request.after(old.request, old.last.answer.message, mask)
                if news is not None and (
                    self.rules.appends or request.has_tools_of(old.request, mask)
                ):
                    return number, news
        return None


def _split_calls(reply: Message, parallel: bool) -> tuple[list[Any], dict[int, Message]]:
    """The calls for the agent, and the results of the others by their place."""
    valid, errors = [], {}
    for place, call in enumerate(reply.get("tool_calls") or ()):
        if "error" in call or (valid and not parallel):
            name, text = call["function"]["name"], call.get("error", ONE_CALL)
            errors[place] = {"role": "tool", "name": name, "content": text, "error": True}
        else:
            valid.append(call)
    return valid, errors


def _reward(result: Any) -> Any:
    if result is None or isinstance(result, Mapping):
        return result
    if not hasattr(result, "__float__"):
        raise BadResult('a number, a dict with "score" or None from the agent', result)
    return float(result)


def _reports_limit(error: BaseException) -> bool:
    """Whether a client raises this because of how the endpoint ends an episode at a limit: with an
    empty reply, which OpenAI's `parse` refuses, and then with the status 400."""
    return _reports_cut(error) or _reports_refusal(error)


def _reports_cut(error: BaseException) -> bool:
    return type(error).__name__ == "LengthFinishReasonError"


def _reports_refusal(error: BaseException) -> bool:
    return any(
        getattr(owner, name, None) == 400
        for owner in (error, getattr(error, "response", None))
        for name in ("status_code", "status")
    )


class _Run:
    """One call of the agent."""

    def __init__(self, endpoint: Endpoint, seed: int) -> None:
        self.endpoint, self.seed = endpoint, seed
        self.exchanges = self.endpoint.exchanges
        self.reward: Any = None
        self.error: BaseException | None = None
        self.ended = threading.Event()
        self.was_refused = self.was_cut = False
        """Whether one of its requests was too long, and whether one of its replies was cut."""
        self._task: asyncio.Future[Any] | None = None

    def raised_limit(self) -> bool:
        """Whether the agent has ended with its client's error for such a limit. A pool of threads
        raises that only after its other requests have been answered."""
        return any(
            (self.was_refused and _reports_refusal(each)) or (self.was_cut and _reports_cut(each))
            for each in (wrapped(self.error) if self.error else ())
        )

    def check(self, *, at_limit: bool = False) -> None:
        """Raise the error with which the agent has ended, if any. At a limit, the endpoint's
        refusal makes an agent raise, which is a ModelError unless another service has failed."""
        error = self.error
        if self.exchanges.timed_out or self.endpoint.asides.timed_out:
            raise Unsupported(
                "the agent gave up before its request was answered: give its client timeout=None"
            ) from error
        if error is None:
            return
        in_doubt = any(
            is_network_error(each) and not _reports_limit(each) for each in wrapped(error)
        )
        if at_limit and not (in_doubt or isinstance(error, BadResult | TimeoutError)):
            text = describe_error(error).encode(errors="replace").decode()  # it may quote a reply
            raise ModelError(f"the agent raised {text}") from error
        if isinstance(error, Exception):
            raise error
        raise RuntimeError(f"the agent ended with {describe_error(error)}") from error

    def stop(self) -> None:
        """Raises StillRuns."""
        task = self._task
        if task:
            task.get_loop().call_soon_threadsafe(_cancel_unless_cleaning, task)
        self.endpoint.end_requests()
        stopped = self.ended.wait(STOP_S)
        self.endpoint.close()
        if not stopped:
            raise StillRuns(f"the agent still runs {STOP_S:g} s after the end of its episode")

    def main(self, play: Play, row: dict[str, Any]) -> None:
        try:
            result = play(self.endpoint, row, self.seed)
            if inspect.isawaitable(result):
                result = self._await(result)
            self.reward = _reward(result)
        except BaseException as e:  # the user's code, which may also exit or be cancelled
            self.error = e
        self.ended.set()
        self.exchanges.client_ended()

    def _await(self, result: Awaitable[Any]) -> Any:
        loop = _event_loop()
        self._task = as_call(result, loop)
        try:
            return loop.run_until_complete(self._task)
        finally:
            end_tasks(loop)


def _cancel_unless_cleaning(task: asyncio.Future[Any]) -> None:
    if not cleans_up(task_frames(task)):
        task.cancel()


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """One for all episodes of a worker, because a module's async clients are bound to it."""
    return asyncio.new_event_loop()
