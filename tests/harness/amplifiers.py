"""Makes, for every HTTP route, small requests that ask for as much as possible."""

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from coeld.wire.bench import SCORED_TOKENS_MAX

Bodies = Callable[[Random], Iterator[Any]]

MARKUP = (
    *("[a] ", "![a] ", "[", "![", "](http://x.test)", "*a", "**", "`", "> ", "- ", "1. ", "|"),
    *("\n\n", "|-", "$a$ ", "$$", "www.x.test/é ", "<http://x.test> ", "&amp;", "~~", "\t", "😀"),
    "\n",
)  # fmt: skip
COMMANDS = (
    *(r"\frac{%s}{a}", r"\sqrt[a]{%s}", r"\binom{%s}{a}", r"\pmb{%s}", r"\left(%s\right)", "{%s}'"),
    *(r"\begin{array}{*{99999}{c}}%s\end{array}", r"\begin{align}%s&\\\end{align}", r"\pmod{%s}"),
    *(r"\sideset{_a}{^b}{%s}", r"\substack{%s\\a}", r"\mathchoice{%s}{a}{a}{a}", r"\skew9\hat{%s}"),
    *(r"\begin{alignat}{99999999}%s\end{alignat}", r"\color{red}%s", r"\xrightarrow[a]{%s}"),
)
ASK = [{"role": "user", "content": "a"}]
ONE_TOKEN = {"model": "tiny", "max_tokens": 1, "options": {"num_predict": 1}}


def nothing(_: Random) -> Iterator[Any]:
    """For a route whose answer does not depend on a body."""
    yield None


def refused(rng: Random) -> Iterator[Any]:
    """For a route that changes the device, and answers with a few fields."""
    yield [0] * rng.randrange(100_000)


def names(rng: Random) -> Iterator[Any]:
    name = rng.choice("\0😀") * 30_000
    yield dict.fromkeys(("model", "source", "destination", "from", "add", "name"), name)


def bench(rng: Random) -> Iterator[Any]:
    ask = {"model": "tiny", "prompt": [1], "tokens": SCORED_TOKENS_MAX, "is_scored": True}
    yield ask
    yield ask | {"tokens": 4000}
    yield ask | {rng.choice(("prompt", "dictated")): [1] * rng.randrange(50_000, 100_000)}


def markdown(rng: Random) -> Iterator[Any]:
    size = rng.randrange(20_000, 50_000)
    link = rng.choice("aé😀") * size
    yield {"text": f"[a]: http://x.test/{link}\n\n" + rng.choice(("[a] ", "![a] ")) * 7000}
    yield {"text": f'[a]: http://x.test "{link}"\n\n' + "[a]\n\n" * 7000}
    columns = rng.randrange(100, 20_000)
    yield {"text": "|a" * columns + "\n" + "|-" * columns + "\n" + "a\n" * 9000}
    unit = "".join(rng.choices(MARKUP, k=rng.randrange(1, 6)))
    yield {"text": (f"[a]: http://x.test/{link[:5000]}\n\n" + unit * 30_000)[:30_000]}


def formula(rng: Random) -> Iterator[Any]:
    for define in r"\def\a{%s}", r"\gdef\a{%s}", r"\newcommand{\a}{%s}":
        yield {"latex": define % (r"\a" * 900) + r"\a" * 900}
    for command in COMMANDS:
        latex = "a"
        for _ in range(rng.randrange(20, 60)):
            latex = rng.choice((command, command, rng.choice(COMMANDS))) % latex
        yield {"latex": latex[:4000]}


def schemas(rng: Random) -> Iterator[dict[str, Any]]:
    """References that double at each level, and values that a template indents."""
    levels = rng.randrange(25, 40)
    definitions: dict[str, Any] = {f"d{levels}": {"type": "string"}}
    for at in range(levels):
        below = {"$ref": f"#/$defs/d{at + 1}"}
        definitions[f"d{at}"] = {"type": "object", "properties": {"a": below, "b": below}}
    yield definitions["d0"] | {"$defs": definitions}
    deep: Any = [0] * 100_000
    for _ in range(rng.randrange(200, 240)):
        deep = [deep]
    yield {"type": "object", "examples": deep}


def tools(rng: Random) -> Iterator[dict[str, Any]]:
    for schema in schemas(rng):
        tool = {"type": "function", "function": {"name": "f", "parameters": schema}}
        yield {"messages": ASK, "tools": [tool], **ONE_TOKEN}


def chat(rng: Random) -> Iterator[Any]:
    yield from tools(rng)
    for schema in schemas(rng):
        form = {"type": "json_schema", "json_schema": {"name": "a", "schema": schema}}
        yield {"messages": ASK, "response_format": form, "max_tokens": 1}
    stop = [rng.randbytes(256).hex() for _ in range(1024)]
    yield {"messages": ASK, "stop": stop, "n": 4, "max_tokens": 1}


def completions(rng: Random) -> Iterator[Any]:
    prompt = rng.choices(range(3, 200), k=rng.randrange(3500, 4000))
    yield {"prompt": prompt, "n": 128, "echo": True, "logprobs": 20, "max_tokens": 0}


def responses(rng: Random) -> Iterator[Any]:
    for schema in schemas(rng):
        tool = {"type": "function", "name": "f", "parameters": schema}
        yield {"input": "a", "tools": [tool], "max_output_tokens": 1, "stream": rng.random() < 0.5}


def messages(rng: Random) -> Iterator[Any]:
    for schema in schemas(rng):
        yield {"messages": ASK, "tools": [{"name": "f", "input_schema": schema}], "max_tokens": 1}


def generate(rng: Random) -> Iterator[Any]:
    for schema in schemas(rng):
        yield {"prompt": "a", "format": schema, **ONE_TOKEN}


def embed(rng: Random) -> Iterator[Any]:
    yield {"model": "wide", "input": rng.choices("abc", k=2048)}


def tokenize(rng: Random) -> Iterator[Any]:
    yield from tools(rng)
    yield {"prompt": rng.choice("\0😀") * 20_000}
    yield {"content": rng.choice("\0😀") * 20_000, "with_pieces": True}


def native(rng: Random) -> Iterator[Any]:
    several = {"n_cmpl": 128, "n_predict": 1, "stop": [f"{n:\0>500}" for n in range(100)]}
    yield {"prompt": "a", "input_prefix": "", "input_suffix": "", **several}
    yield {"prompt": [1, *[""] * 50_000], "n_predict": 1, "n_probs": 20}
    yield {"prompt": "a", "n_predict": 1, "logit_bias": [[chr(256 + n), 1] for n in range(4096)]}


def detokenize(rng: Random) -> Iterator[Any]:
    yield {"tokens": [rng.randrange(3)] * 100_000}


def rerank(rng: Random) -> Iterator[Any]:
    yield {"query": "a " * 100_000, "documents": rng.choices("abc", k=16)}


def _each(method: str, paths: str, bodies: Bodies) -> dict[str, Bodies]:
    return {f"{method} {path}": bodies for path in paths.split()}


ROUTES: dict[str, Bodies] = {
    **_each("GET", "/ /page/member /page/{name} /metrics /status /healthz /keys", nothing),
    **_each("GET", "/auction /bench /gossip /health /v1/health /props", nothing),
    **_each("GET", "/v1/models /v1/models/{name:path} /v1/responses/{id}", nothing),
    **_each("GET", "/api/tags /api/ps /api/version /catalogue /catalogue/fits", nothing),
    "DELETE /v1/responses/{id}": nothing,
    "DELETE /api/delete": names,
    **_each("POST", "/api/show /api/copy /api/create /api/blobs/{digest} /keys /pair", names),
    **_each("POST", "/api/pull /copies /invite /join /leave /remove /links/accept", refused),
    **_each("POST", "/tokens/create /tokens/list /tokens/revoke /pause /resume", refused),
    **_each("POST", "/v1/embeddings /api/embed /api/embeddings", embed),
    **_each("POST", "/v1/rerank /v2/rerank /rerank /v1/reranking /reranking", rerank),
    **_each("POST", "/v1/messages /v1/messages/count_tokens", messages),
    **_each("POST", "/tokenize /v1/tokenize", tokenize),
    **_each("POST", "/completion /completions /infill", native),
    "POST /apply-template": tools,
    "POST /detokenize": detokenize,
    "POST /v1/chat/completions": chat,
    "POST /v1/completions": completions,
    "POST /v1/responses": responses,
    "POST /api/chat": tools,
    "POST /api/generate": generate,
    "POST /bench": bench,
    "POST /markdown": markdown,
    "POST /formula": formula,
}
