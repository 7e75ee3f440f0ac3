"""Short chat templates in the formats of GLM, Gemma 4, DeepSeek and Kimi, with their quirks."""

import json
import re
from pathlib import Path

from support.chat_models import byte_tokenizer, save_tokenizer

_EACH = "{% for m in messages %}"
_TOOLS = "{{ tools | tojson if tools }}"

GLM = (
    _TOOLS + _EACH + "{% if m.role == 'tool' %}"
    "{{ '<|observation|>' if loop.previtem.role != 'tool' }}"
    "<tool_response>{{ m.content }}</tool_response>"
    "{% elif m.role == 'assistant' %}<|assistant|><think></think>{{ m.content }}"
    "{% for c in m.tool_calls %}<tool_call>{{ c.function.name }}GAP"
    "{% for k, v in c.function.arguments.items() %}<arg_key>{{ k }}</arg_key>GAP"
    "<arg_value>{{ v if v is string else v | tojson }}</arg_value>GAP{% endfor %}"
    "</tool_call>{% endfor %}"
    "{% else %}{{ '<|user|>' if m.role == 'user' else '<|system|>' }}{{ m.content }}{% endif %}"
    "{% endfor %}{{ '<|assistant|><think>' if add_generation_prompt }}"
)

# It drops tool messages. Results continue the model's turn, and open a thought.
GEMMA = (
    "{% macro show(v) %}{% if v is string %}<|\"|>{{ v }}<|\"|>{% elif v is mapping %}{{ '{' }}"
    "{% for k, x in v.items() %}{{ k }}:{{ show(x) }}{{ ',' if not loop.last }}{% endfor %}}"
    "{% elif v is sequence %}[{% for x in v %}{{ show(x) }}{{ ',' if not loop.last }}{% endfor %}]"
    "{% else %}{{ v | tojson }}{% endif %}{% endmacro %}"
    + _TOOLS
    + "{% for m in messages if m.role != 'tool' %}"
    "{% if m.role != 'assistant' or not loop.previtem.tool_responses %}"
    "<|turn>{{ m.role }}\n{% endif %}"
    "{% for c in m.tool_calls %}<|tool_call>call:{{ c.function.name }}"
    "{{ show(c.function.arguments) }}<tool_call|>{% endfor %}"
    "{% for r in m.tool_responses %}<|tool_response>response:{{ r.name }}"
    "{{ show({'value': r.response}) }}<tool_response|>{% endfor %}"
    "{% if m.content or not m.tool_responses %}{{ m.content }}<turn|>\n{% endif %}{% endfor %}"
    "{% if add_generation_prompt and messages[-1].tool_responses %}<|channel>thought\n"
    "{% elif add_generation_prompt %}<|turn>assistant\n{% endif %}{# <channel|> #}"
)

# It lists no tools, takes arguments only as text, and opens no thought after results.
_DEEPSEEK = (
    _EACH + "{% if m.role == 'tool' %}<｜tool▁output▁begin｜>{{ m.content }}<｜tool▁output▁end｜>"
    "{% elif m.role == 'assistant' %}"
    "{{ '<｜Assistant｜></think>' if loop.previtem.role == 'user' }}"
    "{{ m.content or '' }}{% if WRITES_CALLS %}<｜tool▁calls▁begin｜>{% for c in m.tool_calls %}"
    "{% set f = c.function %}<｜tool▁call▁begin｜>{{ BODY }}<｜tool▁call▁end｜>"
    "{{ SEPARATOR if not loop.last }}{% endfor %}<｜tool▁calls▁end｜>{% endif %}"
    "<｜end▁of▁sentence｜>"
    "{% else %}{{ '<｜User｜>' if m.role == 'user' }}{{ m.content }}{% endif %}{% endfor %}"
    "{{ '<｜Assistant｜><think>' if add_generation_prompt and messages[-1].role != 'tool' }}"
)
_FENCED = r"'function<｜tool▁sep｜>' + f.name + '\n```json\n' + f.arguments + '\n```'"
_V3 = _DEEPSEEK.replace("BODY", _FENCED).replace("SEPARATOR", r"'\n'")
_V31 = _DEEPSEEK.replace("BODY", "f.name + '<｜tool▁sep｜>' + f.arguments").replace(
    "SEPARATOR", "''"
)

KIMI = (
    _TOOLS + _EACH + "<|im_start|>{{ m.role }}<|im_middle|>"
    "{{ '## Return of ' + m.tool_call_id + ' ' if m.role == 'tool' }}{{ m.content }}"
    "{% if m.tool_calls %}<|tool_calls_section_begin|>{% for c in m.tool_calls %}"
    "<|tool_call_begin|>{{ c.id }}<|tool_call_argument_begin|>{{ c.function.arguments | tojson }}"
    "<|tool_call_end|>{% endfor %}<|tool_calls_section_end|>{% endif %}<|im_end|>{% endfor %}"
    "{{ '<|im_start|>assistant<|im_middle|>' if add_generation_prompt }}"
)

TEMPLATES = {
    "glm 4.5": GLM.replace("GAP", "\n"),
    "glm 4.7": GLM.replace("GAP", ""),
    "gemma": GEMMA,
    "deepseek v3": _V3.replace("WRITES_CALLS", "m.tool_calls"),
    "first deepseek v3": _V3.replace("WRITES_CALLS", "m.content is none"),
    "deepseek v3.1": _V31.replace("WRITES_CALLS", "m.tool_calls"),
    "kimi": KIMI,
}
_TOKEN = re.compile(r'<\|[\w"]+\|?>|<\w+\|>|<｜[^｜]+｜>|</?(?:think|tool_\w+|arg_\w+)>')
_TOKENS = sorted(set(_TOKEN.findall("".join(TEMPLATES.values()))))


def save_format(folder: Path, template: str, model_type: str = "deepseek_v3") -> Path:
    """A tokenizer with the tokens of all these formats. No file but the template names the tokens
    that end a reply."""
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens(_TOKENS)
    (folder / "config.json").write_text(json.dumps({"model_type": model_type}))
    return save_tokenizer(folder, tokenizer, chat_template=template)
