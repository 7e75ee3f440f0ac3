"""Converts between an episode's chat messages and the tokens that the model sees and writes.

A row is one sequence of tokens that only grows: the prompt, and then replies and observations in
turn. A reply is never tokenized again there, because that could give other tokens than the model
sampled. To get the tokens that follow a reply, the chat template renders a dummy conversation with
the same observations. An agent's requests are instead rendered whole; see contexts.py.

`ChatFormat` belongs to the job, a `Style` to one set of tools and template arguments, and a
`Dialogue` to one prompt.
"""

from __future__ import annotations

import copy
import functools
import json
from array import array
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.models.hf_config import optional_json
from torchtitan_rl_ft.task.chat.call_messages import TOOL_ROLES
from torchtitan_rl_ft.task.chat.call_tokens import CALL_TOKENS, RESULT_TOKENS, TokenForm
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.quoting import Quoter, clip
from torchtitan_rl_ft.task.chat.stop_strings import StopStrings, decode
from torchtitan_rl_ft.task.chat.thinking import END_TAGS, Thinking
from torchtitan_rl_ft.task.chat.tool_calls import ToolChoice, new_call, parse_reply, require_call
from torchtitan_rl_ft.task.chat.tool_template import ROLES, ToolTemplate
from torchtitan_rl_ft.task.data.messages import Messages, structure
from torchtitan_rl_ft.task.data.records import excerpt
from torchtitan_rl_ft.task.data.rendering import Renderer
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt

_CACHED = 64
"""How many `Style` objects, and how many `Dialogue` objects, a `ChatFormat` caches."""

EMPTY_PROMPT = "the prompt is empty; set data.path, or let the environment's reset return one"

Cache = dict[tuple[str, str | int], Any]
"""What rendering has derived from one episode's messages, which must not change afterwards. A key
has the kind of the result, and the text or the id of the object that it was derived from."""


class ChatFormat:
    """Opens dialogues in the chat and tool-call format of the job's model.

    The constructor raises ConfigError if the chat template cannot be used.
    """

    def __init__(
        self, config: Sections, codec: Codec, model_path: Path, warn: Callable[[str], None]
    ) -> None:
        context = PluginContext(config.rl.seed, codec.tokenizer, model_path)
        try:
            self._renderer = Renderer(config.data, context)
        except ValueError as e:
            raise ConfigError(str(e)) from e
        self._limits = config.environment
        self._codec = codec
        self.quoter = Quoter(codec)
        self._warn = warn
        self._once = Once()
        self._token_forms = _token_forms(codec, model_path)
        self._style = functools.lru_cache(_CACHED)(self._new_style)
        self._recent: deque[tuple[tuple[dict[str, Any], str], Dialogue]] = deque(maxlen=_CACHED)

    def messages(self, prompt: Prompt) -> Messages:
        """Return a copy of the prompt's messages, including the system prompt, for the
        environment's `reset`."""
        return copy.deepcopy(self._renderer.inputs(prompt)[0])

    def is_opaque(self, prompt: Prompt) -> bool:
        """Return whether the prompt is a formatted chat, which cannot be rendered again."""
        return self._renderer.is_opaque(prompt, self._renderer.inputs(prompt)[0])

    def open(
        self,
        prompt: Prompt,
        messages: Messages,
        tools: list[dict[str, Any]],
        arguments: Mapping[str, Any] = {},
    ) -> Dialogue:
        """Return the dialogue that begins with `messages` and `tools`.

        `arguments` are an agent's own for the chat template. Recent dialogues are cached, because
        the episodes of a group usually begin alike. Raises ValueError if the chat template refuses
        the messages or the tools.
        """
        key = (prompt.to_json(), repr((messages, tools, arguments)))
        dialogue = next((dialogue for known, dialogue in self._recent if known == key), None)
        if dialogue is None:
            ids = self.quoter.encode(self.render(prompt, messages, tools, arguments, {}))
            if not ids:
                raise ValueError(EMPTY_PROMPT)
            dialogue = self.dialogue(prompt, messages, tools, arguments, ids, {})
            self._recent.appendleft((key, dialogue))
        return dialogue

    def shorten(self, text: str) -> str:
        """Shorten `text` to `environment.max_observation_tokens` by removing its middle."""
        limit = self._limits.max_observation_tokens
        return self.quoter.shorten(clip(text, limit).encode(errors="replace").decode(), limit)

    def render(
        self,
        prompt: Prompt,
        messages: Messages,
        tools: list[dict[str, Any]],
        arguments: Mapping[str, Any],
        cache: Cache,
    ) -> str:
        """Return the text that `quoter` encodes as the prompt with these messages. Raises like
        `open`."""
        messages = [_cached(cache, "normalized", m, _normalized) for m in messages]
        own, style = self._inputs(prompt, tools, arguments, cache)
        if tools or any("tool_calls" in m for m in messages):
            self._check_calls(style.template, bool(tools))
        if not self._renderer.is_opaque(prompt, own):
            if not messages:
                return ""
            new_turn = self._is_new_turn(messages[-1], own)
            return style.prompt(messages, list(map(_normalized, own)), new_turn, cache)
        if messages == own and not tools:
            return prompt.text
        raise ValueError(
            "the environment cannot add text or tools to a prompt that is already formatted as "
            "a chat; let the data source put the messages in Prompt.raw"
        )

    def _inputs(
        self,
        prompt: Prompt,
        tools: list[dict[str, Any]],
        arguments: Mapping[str, Any],
        cache: Cache,
    ) -> tuple[Messages, Style]:
        """Return the data's own messages, and the style of a dialogue with this prompt."""
        own, usual = _cached(cache, "inputs", prompt, self._renderer.inputs)
        return own, self._style(json.dumps([{**usual, **arguments}, tools], default=str))

    def _is_new_turn(self, last: dict[str, Any], own: Messages) -> bool:
        """Return whether the reply does not continue `last`, although that is an assistant's.

        Agents follow OpenAI's API, where the reply is a new message. With them, only an assistant's
        message from the data is continued.
        """
        return self._limits.has_endpoint and last["role"] == "assistant" and last not in own[-1:]

    def dialogue(
        self,
        prompt: Prompt,
        messages: Messages,
        tools: list[dict[str, Any]],
        arguments: Mapping[str, Any],
        ids: Sequence[int],
        cache: Cache,
    ) -> Dialogue:
        """Like `open`, for messages whose tokens `ids` are known."""
        own, style = self._inputs(prompt, tools, arguments, cache)
        last = _normalized(messages[-1])
        continues = last["role"] == "assistant" and not self._is_new_turn(last, own)
        start = last["content"] if continues else None
        return Dialogue(ids, start, style, self._codec, self._limits)

    def _check_calls(self, template: ToolTemplate, has_tools: bool) -> None:
        """Check that the chat template can show tools and their calls.

        Raises ValueError if the job cannot read the template's format of calls. Warns once if calls
        will work here, but not after deployment.
        """
        if template.is_unreadable:
            raise ValueError(
                "the model's chat template lists tools, but does not write calls and their results "
                "in a format that the job reads (docs/reference/tool-calls.md); set "
                "data.chat_template to one that does, such as the latest of the model's publisher"
            )
        if has_tools and template.form == "loose mistral" and self._once.first():
            self._warn(
                "the model's chat template writes [CALL_ID], or no space between [TOOL_CALLS] and "
                "its list. Such calls run here, but SGLang's mistral parser does not read them; "
                "see docs/reference/tool-calls.md before you deploy this model with SGLang"
            )

    def _new_style(self, key: str) -> Style:
        chat, served = self._renderer.chat, self._limits.serves_requests
        return Style(chat, self.quoter, self._token_forms, key, served)


class Style:
    """Renders messages for one combination of tools and chat template arguments.

    All dialogues with that combination share one `Style`. It also escapes the text from an
    environment, so that the text cannot pass for the template's own markup.

    Args:
        chat: The model's template.
        quoter: Keeps text from becoming control tokens.
        token_forms: The formats of calls for which the model has the tokens.
        key: The template's arguments and the tools, as a JSON list.
        served: Whether the messages are an agent's. It writes tags on purpose, so only the results
            of its tools are escaped.
    """

    def __init__(
        self,
        chat: ChatTemplate,
        quoter: Quoter,
        token_forms: Sequence[TokenForm],
        key: str,
        served: bool,
    ) -> None:
        arguments, tools = json.loads(key)
        self.quoter, self._key, self._served = quoter, key, served
        self.tools = {f["name"]: f.get("parameters") for f in map(_function, tools)}
        self.template = ToolTemplate(chat, arguments, tools, token_forms)
        self._plain_tags = {
            used: sorted(tag for tag in self.template.tags(used) if not quoter.has_control(tag))
            for used in (False, True)
        }
        if tools:
            # The prompt lists the environment's tools, followed by any others that the template
            # arguments name.
            listed = arguments.get("tools") or []
            others = [t for t in listed if t.get("function", t).get("name") not in self.tools]
            shown = [*(tools if served else self.protect(tools)), *others]
            self.template = ToolTemplate(chat, arguments, shown, token_forms)
        self.opening = self.template.opening()
        self.closing_ids = quoter.encode(self.template.closing())

    def distrusts(self, message: dict[str, Any]) -> bool:
        """Return whether a message from the environment is escaped, and cut if it is long."""
        return not self._served or message["role"] in TOOL_ROLES

    def escape(self, text: str, role: str) -> str:
        """Replace the first character of each template tag in `text` with its HTML entity.

        This applies only to tags that have no token of their own. Unless the text is changed, the
        model cannot tell such a tag in it from one that the template wrote.
        """
        for tag in self._plain_tags[bool(self.tools) or role in TOOL_ROLES]:
            entity = "&lt;" if tag[0] == "<" else "&#91;"
            text = text.replace(tag, entity + tag[1:])
        # Replace lone surrogates, which no tokenizer accepts.
        return text.encode(errors="replace").decode()

    def protect(self, value: Any, role: str = "") -> Any:
        """Return a copy of `value` in which no string, however deeply nested, can act as the
        template's markup or as a control token."""
        if isinstance(value, dict):
            return {self.protect(k, role): self.protect(v, role) for k, v in value.items()}
        if isinstance(value, list | tuple):
            return [self.protect(item, role) for item in value]
        return self.quoter.quote(self.escape(value, role)) if isinstance(value, str) else value

    def prompt(self, messages: Messages, own: Messages, new_turn: bool, cache: Cache) -> str:
        """Render the `messages` that open a row as the text of its prompt.

        Text that the environment has added is escaped. The messages in `own`, which come from the
        data, keep their markup, as they would in a job without an environment. With `new_turn`, the
        reply does not continue a final assistant's message.
        """

        def shown(message: dict[str, Any]) -> dict[str, Any]:
            return message if message in own else self._added(message, own, cache)

        messages = [
            _cached(cache, self._key, m, shown) if self.distrusts(m) else m for m in messages
        ]
        return self.template.prompt(messages, new_turn=new_turn, served=self._served)

    def _added(self, message: dict[str, Any], own: Messages, cache: Cache) -> dict[str, Any]:
        """Escape a message that the environment has added or changed.

        If the message contains the text of one of the data's `own` messages, that part is left as
        it is.
        """
        role = message["role"]

        def protect(value: Any) -> Any:
            if not (isinstance(value, str) and role in TOOL_ROLES):
                return self.protect(value, role)
            if (self._key, value) not in cache:
                cache[self._key, value] = self.protect(value, role)
            return cache[self._key, value]

        protected = {protect(name): protect(value) for name, value in message.items()}
        for text in (m["content"] for m in own if m["role"] == role):
            if text in message["content"] and self.protect(text, role) != text:
                around = self.protect(message["content"].split(text, 1), role)
                protected["content"] = text.join(around)
        return protected


class Dialogue:
    """Parses the replies and tokenizes the observations of episodes that begin with one prompt.

    A dialogue has no state that changes. Episodes with the same prompt can therefore share it, and
    a recovered episode simply opens it again.

    Args:
        ids: The prompt's tokens.
        start: The text of the assistant's message that the first reply continues, or None if the
            reply begins a new message.
        style: Renders the messages.
        codec: Decodes the replies.
        limits: The `[environment]` section.
    """

    def __init__(
        self,
        ids: Sequence[int],
        start: str | None,
        style: Style,
        codec: Codec,
        limits: EnvironmentSection,
    ) -> None:
        self._ids = ids if isinstance(ids, array) else array("i", ids)
        self._start = start
        self._style = style
        self._codec = codec
        self._limits = limits
        self._thinking = Thinking.of(codec.tokenizer)

    @property
    def prompt_ids(self) -> list[int]:
        return list(self._ids)

    def text(
        self,
        reply_ids: Sequence[int],
        *,
        after: Sequence[int] | None = None,
        stop: Sequence[str] = (),
        opening_tag: bool = True,
    ) -> str:
        """Decode a reply, including its thinking.

        Args:
            reply_ids: The reply's tokens.
            after: The tokens of the observation before the reply, or None for the first reply.
            stop: The stop strings of an agent's request. The text ends before such a string, as in
                OpenAI's API, whereas it ends after a string of `rollout.stop`.
            opening_tag: Whether to begin the text with the thinking tag that the template has
                already opened for this reply, if there is one.
        """
        thinking = self.thinking_at(after)
        text = StopStrings(stop, thinking).cut(self._codec.response_text(reply_ids), keep=False)
        text = StopStrings(self._codec.stop, thinking).cut(text, keep=True)
        return thinking.opened + text if opening_tag else text

    def stop_string(
        self, reply_ids: Sequence[int], after: Sequence[int] | None, stop: Sequence[str]
    ) -> str:
        """Return the string of `stop` that has ended a reply, if any. See `text`."""
        if not stop:
            return ""
        return StopStrings(stop, self.thinking_at(after)).first(
            self._codec.response_text(reply_ids)
        )

    def tag_before(self, text: str, prompt: str, after: Sequence[int] | None) -> str:
        """Return the thinking tag to put in front of the last reply, so that rewards parse it
        correctly.

        Reward functions read the reply `text` as if it directly followed `prompt`, but it really
        follows the observation `after`. If only the observation leaves a thought open, the reply
        may need the start tag. If only the prompt does, the reply needs the end tag. Otherwise the
        result is empty.
        """
        assumed = self._thinking.after_prompt(prompt).opened
        real = self.thinking_at(after).opened
        if assumed == real:
            return ""
        if real:
            # Only formats with special tokens for tool calls get the start tag. With other formats,
            # existing rewards may rely on getting the reply without it.
            return real if self._style.template.tokens else ""
        return "" if END_TAGS[assumed] in text else END_TAGS[assumed]

    def parse(
        self,
        reply_ids: Sequence[int],
        *,
        truncated: bool = False,
        after: Sequence[int] | None = None,
        stop: Sequence[str] = (),
        tool_choice: ToolChoice = "auto",
    ) -> dict[str, Any]:
        """Parse a reply into an assistant's message, with its thinking and its tool calls.

        No calls are parsed if the reply is `truncated`, if there are no tools, or if `tool_choice`
        is "none". `after` and `stop` are as in `text`.
        """
        style = self._style
        text = self.text(reply_ids, after=after, stop=stop)
        tools = style.tools
        max_calls = self._limits.max_calls
        if truncated or not tools or tool_choice == "none":
            return parse_reply(text, None, tools, max_calls, thinking=self._thinking)
        message = parse_reply(text, style.template.form, tools, max_calls, tools, self._thinking)
        return require_call(message, tool_choice, tools)

    def observe(
        self, reply_ids: Sequence[int], observations: Messages, after: Sequence[int] | None = None
    ) -> tuple[Messages, list[int]]:
        """Tokenize the environment's `observations` that answer a reply.

        Return the observations as the model sees them, escaped and cut to
        `environment.max_observation_tokens`, and all tokens between this reply and the next one.
        One that was cut has `"cut": True`. Raises ValueError if the chat template refuses them.
        """
        style = self._style
        limit = self._limits.max_observation_tokens
        seen = [_normalized(m) for m in observations]
        for m in filter(style.distrusts, seen):
            whole, clipped = m["content"], clip(m["content"], limit)
            text = style.escape(clipped, m["role"])
            m["content"] = style.quoter.shorten(text, limit)
            if clipped != whole or m["content"] != text:
                m["cut"] = True
        # Mistral's format, and those with special tokens for calls, repeat a call's name or id with
        # its result. So their templates need the reply's calls.
        calls = []
        if style.template.is_mistral or style.template.tokens:
            for call in self.parse(reply_ids, after=after).get("tool_calls", ()):
                calls.append(call | new_call(style.protect(call["function"]["name"]), {}))
        protected = [style.protect(m, m["role"]) if style.distrusts(m) else m for m in seen]
        text = style.template.after_reply(protected, calls)
        ids = style.quoter.encode(text)
        return seen, ids[self._already_sampled(reply_ids, ids) :]

    def thinking_at(self, after: Sequence[int] | None) -> Thinking:
        """Return the state of thinking at the start of a reply: whether the template has opened a
        thought.

        `after` has the tokens of the observation before the reply, or is None for the first reply.
        The state can differ between turns. DeepSeek's templates open a thought after a question but
        not after a tool's result, and Gemma 4's do the opposite.
        """
        if after is None and self._start is not None:
            return self._thinking.after(self._start)
        if after is None and not self._style.template.tokens:
            return self._thinking.after(self._style.opening)
        ids = self._ids if after is None else after
        opening = self._style.opening
        tail = [i for i in ids[-len(opening.encode()) :] if i >= 0] if opening else []
        if tail and decode(self._codec.tokenizer, tail).endswith(opening):
            # The template's generation prompt (`opening`) may have text after the thinking tag, so
            # parse the whole of it.
            return self._thinking.after(opening)
        return self._codec.last_turn.thinking(ids)

    def _already_sampled(self, reply_ids: Sequence[int], ids: list[int]) -> int:
        """Return how many leading tokens of `ids` to skip, because the reply has already ended its
        turn.

        `ids` are the tokens that the template puts after a reply, beginning with its end of turn.
        Any end token that the model has sampled stands in for the template's own. A stop token such
        as </answer> does not end the turn, and neither does a token that asks for tool results;
        these are skipped only if `ids` begin with the same token.
        """
        codec = self._codec
        if not len(reply_ids):
            return 0
        last = reply_ids[-1]
        if last not in codec.end_ids:
            return 0
        if last in codec.hidden_ids and codec.tokenizer.id_to_token(last) not in RESULT_TOKENS:
            for n, (i, closing) in enumerate(zip(ids, self._style.closing_ids, strict=False), 1):
                if i == closing and i in codec.end_ids and i in codec.hidden_ids:
                    return n
        return 1 if ids[:1] == [last] else 0


def _token_forms(codec: Codec, model_path: Path) -> list[TokenForm]:
    """Return the tool-call formats whose special tokens are in the model's vocabulary.

    DeepSeek's formats count only for DeepSeek's own architecture. DeepSeek also ships its template
    with models of other families, such as those distilled from R1, and those models use the
    fallback format, JSON in <tool_call> tags.
    """
    family = optional_json(model_path / "config.json").get("model_type")
    return [
        form
        for form, tokens in CALL_TOKENS.items()
        if codec.tokenizer.token_to_id(tokens.mark) is not None
        and (family == "deepseek_v3" or not form.startswith("deepseek"))
    ]


def _cached[T, R](cache: Cache, kind: str, value: T, derive: Callable[[T], R]) -> R:
    """Return `derive(value)`, which is computed once for this very object. Each request of an
    episode repeats the objects of the one before."""
    key = kind, id(value)
    if key not in cache:
        cache[key] = derive(value), value  # the id stays unique while the object lives
    return cache[key][0]


def _normalized(message: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of `message` in the form that chat templates expect.

    This accepts the variants of OpenAI's API, such as content in parts, or a call's arguments as a
    JSON string. Raises ValueError for an unknown role, or for content that is not text.
    """
    role = message.get("role")
    if role not in ROLES:
        raise ValueError(f"a message has the role {excerpt(role)}; use one of {', '.join(ROLES)}")
    message = {k: v for k, v in message.items() if v is not None}
    content = message.get("content", "")
    parts = content if isinstance(content, list) else [content]
    texts: list[Any] = [part.get("text") if isinstance(part, dict) else part for part in parts]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError(f"the content of a {role} message must be text, not {excerpt(content)}")
    for call in message.pop("tool_calls", ()):
        function = _function(call)
        standard = new_call(function["name"], structure(function.get("arguments") or {}))
        message.setdefault("tool_calls", []).append(call | standard)
    return message | {"content": "".join(texts)}


def _function(item: Any) -> dict[str, Any]:
    """Return the dict that has the name of a tool or a tool call.

    That is `item["function"]`, or `item` itself if it omits that level. Raises ValueError if there
    is no name.
    """
    function = item.get("function", item) if isinstance(item, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise ValueError(f"a tool or tool call must be a dict with a name, not {excerpt(item)}")
    return function
