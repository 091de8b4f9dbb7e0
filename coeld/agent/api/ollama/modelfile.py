"""Translates between an alias's defaults and Ollama's Modelfile, as its API carries it. Pure."""

import json
import re
from typing import Any, Final

from msgspec import Struct

from coeld.agent.api.openai.nulls import Fields
from coeld.agent.api.openai.request import json_object, typed
from coeld.errors import BadRequest
from coeld.wire.defaults import NO_EFFECT, OWN_PARAMETERS, PARAMETERS, Defaults

NO_UPLOADS: Final = (
    "Model files and LoRA adapters cannot be uploaded. Merge an adapter into its base model, "
    "install the result on a device with `coeld model add PATH`, and name that model in FROM."
)
CHAT_TEMPLATE: Final = "{{ .System }}{{ .Tools }}{{ .Prompt }}"
INSERT_TEMPLATE: Final = CHAT_TEMPLATE + "{{ .Suffix }}"
NEUTRAL_TEMPLATES: Final = ("", "{{ .Prompt }}", CHAT_TEMPLATE, INSERT_TEMPLATE)
"""These stand for the model's own format: in the /api/show of Ollama, and in that of coeld."""
REFUSED: Final = {
    **dict.fromkeys(("files", "adapters", "draft_files"), NO_UPLOADS),
    **dict.fromkeys(
        ("quantize", "quantization", "draft_quantize"),
        "An alias shares its model's weights: use `coeld model add SOURCE --bits 4 --name NAME`.",
    ),
    "remote_host": "Only installed models are served.",
    "modelfile": "Send from, system and parameters instead, as current Ollama clients do.",
}
"""Maps the unsupported fields of /api/create to advice."""
ENDS_QUOTATION: Final = re.compile(r'"""\s*[\r\n]')
REQUOTED: Final = "# A Modelfile cannot escape triple quotes, so the next value has single ones."


class CreateBody(Struct, rename={"source": "from"}):
    """Holds a request to /api/create. Older clients send `name`."""

    source: str
    model: str = ""
    name: str = ""
    system: str = ""
    messages: list[Fields] = []
    parameters: Fields = {}
    template: str = ""
    renderer: str = ""
    parser: str = ""
    license: str | list[str] = ""
    stream: bool = True

    def changes(self) -> dict[str, Any]:
        """Return the defaults that replace those of the source."""
        texts = {"system": self.system, "messages": self.messages}
        return self.parameters | {name: value for name, value in texts.items() if value}

    def ignored(self) -> list[str]:
        """Return the names of the given parameters and fields that have no effect."""
        fields = "template", "renderer", "parser", "license"
        given = [name for name in fields if getattr(self, name)]
        return sorted(NO_EFFECT & self.parameters.keys()) + given


def read_create(body: bytes) -> CreateBody:
    """Raises BadRequest."""
    fields = json_object(body)
    for name, advice in REFUSED.items():
        if fields.get(name):
            raise BadRequest(f"{name} is not supported. {advice}", name)
    params = typed(fields, CreateBody)
    if _without_spaces(params.template) not in map(_without_spaces, NEUTRAL_TEMPLATES):
        raise BadRequest(
            "template is not supported. Prompts are rendered with the model's own chat template: "
            "leave it out.",
            "template",
        )
    return params


def _without_spaces(text: str) -> str:
    return text.strip().replace(" ", "")


def parameters_text(defaults: Defaults) -> str:
    """Format the `parameters` of /api/show."""
    pairs = _parameters(defaults)
    return "\n".join(f"{name} {json.dumps(value, ensure_ascii=False)}" for name, value in pairs)


def modelfile_text(model: str, defaults: Defaults) -> str:
    """Return a Modelfile from which `ollama create` makes the same alias. Its parser refuses
    some of our parameters, which are therefore comments."""
    lines = [f"FROM {model}"]
    if defaults.system:
        lines.append(_directive("SYSTEM", defaults.system))
    for name, value in _parameters(defaults):
        line = _directive(f"PARAMETER {name}", str(value))
        lines.append(f"# {line}" if name in OWN_PARAMETERS else line)
    lines += [_directive(f"MESSAGE {one.role}", one.content) for one in defaults.messages]
    return "\n".join(lines) + "\n"


def _parameters(defaults: Defaults) -> list[tuple[str, Any]]:
    return [
        (name, one)
        for name, value in defaults.given().items()
        if name in PARAMETERS
        for one in (value if name == "stop" else [value])
    ]


def _directive(head: str, text: str) -> str:
    """Ollama ends a quoted value at the first line that ends with triple quotes, and would read the
    rest of it as directives."""
    if text and text == text.strip() and not re.search(r'^"|[\r\n]', text):
        return f"{head} {text}"
    if ENDS_QUOTATION.search(text):
        return f"{REQUOTED}\n" + _directive(head, text.replace('"""', "'''"))
    return f'{head} """{text}"""'
