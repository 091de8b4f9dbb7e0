"""Chat templates and special tokens for generated models, in the formats of real families."""

from typing import NamedTuple


class ChatFormat(NamedTuple):
    template: str
    special: tuple[str, ...]
    """The last three tokens end a text, begin a turn and end a turn."""


TURNS = "<|endoftext|>", "<|im_start|>", "<|im_end|>"
CHATML = ChatFormat(
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}",
    TURNS,
)


def _with_tools(system: str, call: str, thinks: str) -> str:
    """`call` prints the function `f`, and `thinks` is the condition for reasoning."""
    return (
        f"<|im_start|>system\n{system}"
        "{% for tool in tools or [] %}{{ tool | tojson }}\n{% endfor %}<|im_end|>\n"
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}"
        "{% for f in (m.tool_calls or []) | map(attribute='function') %}"
        f"{call}"
        "{% endfor %}<|im_end|>\n{% endfor %}<|im_start|>assistant\n<think>"
        f"{{{{ '\\n' if {thinks} else '</think>' }}}}"
    )


QWEN4 = ChatFormat(
    _with_tools(
        "{% set effort = reasoning_effort | default('xhigh') %}"
        "{{ raise_exception(effort) if effort not in ('off', 'low', 'high', 'xhigh') }}"
        "Reasoning effort is set to {{ effort }}.\n",
        "<tool_call>\n<function={{ f.name }}>\n{% for key, value in f.arguments | items %}"
        "<parameter={{ key }}>\n{{ value }}\n</parameter>\n{% endfor %}</function>\n</tool_call>",
        "effort != 'off'",
    ),
    ("<think>", "</think>", "<tool_call>", "</tool_call>", *TURNS),
)
MINICPM5 = ChatFormat(
    _with_tools(
        "",
        '<function name="{{ f.name }}">{% for key, value in f.arguments | items %}'
        '<param name="{{ key }}">{{ value }}</param>{% endfor %}</function>',
        "enable_thinking is not false",
    ),
    ("<think>", "</think>", "<function", "</function>", "<param", "</param>", *TURNS),
)
