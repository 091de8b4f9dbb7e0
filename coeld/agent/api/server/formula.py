"""Serves /formula, which converts LaTeX to MathML for the page, so that it needs no library.

The answer is a tree in JSON, not markup: the page builds nodes from it, and parses no HTML.
"""

import asyncio
import html
import re
from typing import TYPE_CHECKING, Annotated, Any, Final

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from coeld.agent.api.answering import body_of
from coeld.agent.api.openai.request import read
from coeld.errors import BadRequest

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

    from latex2mathml.walker import Node

LATEX_CHARS_MAX: Final = 4000
BODY_BYTES_MAX: Final = 32_000
DEPTH_MAX: Final = 100
EXPANDED_CHARS_MAX: Final = 16 * LATEX_CHARS_MAX
"""Some commands repeat an argument, so that nesting them doubles the result at each level."""
DEFINITION: Final = re.compile(r"\\((re)?new(command|environment)|def|Declare\w+)(?![a-zA-Z])")
"""Macros are not expanded: a few nested ones would take any amount of time and memory."""
ALIGNED: Final = re.compile(r"(\\begin|\\end)\{(aligned|align|gathered|gather\*?)\}")
"""Models often write these environments, which the library lays out well only as align*."""


class FormulaBody(Struct):
    latex: Annotated[str, Meta(max_length=LATEX_CHARS_MAX)]
    display: bool = False


async def serve_formula(request: Request) -> Response:
    """Models often write invalid LaTeX. That is no error of the request: `mathml` is null."""
    wanted = read(await body_of(request, BODY_BYTES_MAX), FormulaBody)
    try:
        tree = await asyncio.to_thread(mathml_tree, wanted.latex, wanted.display)
    except BadRequest as exc:
        return JSONResponse({"mathml": None, "reason": str(exc)})
    return JSONResponse({"mathml": tree})


def mathml_tree(latex: str, display: bool) -> list[Any]:
    """Return [tag, attributes, *children], where a child is a tree or a text. Raises BadRequest."""
    from latex2mathml.converter import convert_to_element  # its symbol table takes memory
    from latex2mathml.walker import walk

    if DEFINITION.search(latex):
        raise BadRequest("A formula cannot define macros.", "latex")
    latex = ALIGNED.sub(r"\1{align*}", latex)
    try:
        _check_size(walk(latex))
        root = convert_to_element(latex, display="block" if display else "inline")
    except BadRequest:
        raise
    except Exception as exc:  # the library's errors have no common base
        raise BadRequest(f"This is not valid LaTeX ({type(exc).__name__}).", "latex") from exc
    return _tree(root, DEPTH_MAX)


def _check_size(nodes: "list[Node]") -> None:
    chars = 0
    while nodes:
        node = nodes.pop()
        chars += len(f"{node.token}{node.text or ''}{node.attributes or ''}")
        if chars > EXPANDED_CHARS_MAX:
            raise BadRequest("This formula is too large once its commands are expanded.", "latex")
        nodes += node.children or ()


def _tree(element: "Element", depth_left: int) -> list[Any]:
    """The library writes symbols as character references."""
    if not depth_left:
        raise BadRequest(f"A formula has at most {DEPTH_MAX} levels.", "latex")
    text = [html.unescape(element.text)] if element.text else []
    return [element.tag, element.attrib, *text, *(_tree(one, depth_left - 1) for one in element)]
