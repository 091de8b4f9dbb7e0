"""Asks what programs ask of any daemon that has a chat model. Record again after a change."""

from tests.harness.recorded.client import RecordingClient

ALIAS = "recorded"
SHORT = {"temperature": 0, "num_predict": 4}
"""With these defaults, even a minimal body gets a short answer of a fixed form."""
NAMED = {"model": ALIAS}
TEXT, SYSTEM = "Why is the sky blue?", "Be brief."
MESSAGES = [{"role": "user", "content": TEXT}]
PROMPT = {"prompt": "Once upon a"}
CHAT = NAMED | {"messages": MESSAGES}
SAMPLING = {"temperature": 0, "top_p": 0.9, "top_k": 40, "min_p": 0.1, "seed": 7, "stop": ["END"]}
SAMPLING |= {"frequency_penalty": 0.1, "presence_penalty": 0.1, "logit_bias": {"5": -1}}
SAMPLING |= {"x_coeld": {"repetition_guard": False}, "novel": 1}
SCHEMA = {"type": "object", "properties": {"room": {"enum": ["hall"]}}, "required": ["room"]}
FUNCTION = {"name": "light", "description": "Turns a light on.", "parameters": SCHEMA}
TOOLS = [{"type": "function", "function": FUNCTION}]
USAGE = {"stream": True, "stream_options": {"include_usage": True}, "return_progress": True}


def run_programs(client: RecordingClient, model: str) -> None:
    """An alias and two keys exist meanwhile."""
    client.post("/api/create", NAMED | {"from": model, "parameters": SHORT}, "minimal")
    for program in _chat, _completions, _responses, _anthropic, _ollama, _texts, _page, _commands:
        program(client)
    client.send("DELETE /api/delete", NAMED)


def _chat(client: RecordingClient) -> None:
    path = "/v1/chat/completions"
    full = CHAT | SAMPLING | {"n": 2, "max_completion_tokens": 3, "user": "ada", "truncate": True}
    full |= {"logprobs": True, "top_logprobs": 2, "repeat_penalty": 1.1, "cache_prompt": False}
    client.generate(path, CHAT, "minimal")
    client.generate(path, full, "full")
    client.post(path, CHAT | USAGE, "usage")
    calling = CHAT | {"max_tokens": 120}
    choice = {"type": "function", "function": {"name": "light"}}
    client.generate(path, calling | {"tools": TOOLS, "tool_choice": choice}, "call")
    functions = {"functions": [FUNCTION], "function_call": {"name": "light"}}
    client.generate(path, calling | functions, "function")
    form = {"type": "json_schema", "json_schema": {"name": "a", "schema": SCHEMA, "strict": True}}
    client.post(path, CHAT | {"response_format": form}, "schema")
    client.post(path, CHAT | {"thinking": {"budget_tokens": 2**31 - 1}}, "huge budget")
    client.post(path, CHAT | {"model": "absent"}, "refused model")
    client.post(path, CHAT | {"mirostat": 2}, "refused field")
    client.post(path, NAMED | {"messages": []}, "refused body")
    client.send("GET /v1/models/{name}", case="refused model", name="absent")
    client.send("GET /nowhere", case="refused route")
    client.send(f"GET {path}", case="refused method")
    client.generate("/chat/completions", CHAT, "minimal")
    for route in "GET /v1/models", "GET /models", "GET //v1/models/", "GET /v1/models/{name}":
        client.send(route, name=ALIAS)


def _completions(client: RecordingClient) -> None:
    text = NAMED | PROMPT
    scored = {"echo": True, "logprobs": 2}
    native = SAMPLING | {"n_predict": 3, "n_probs": 2, "return_tokens": True, "id_slot": 0}
    native |= {"samplers": ["top_k", "temperature"], "cache_prompt": True, "t_max_predict_ms": 1e6}
    for path in "/v1/completions", "/completions", "/completion":
        client.generate(path, text, "minimal")
        client.post(path, text | {"reasoning_budget_tokens": -1}, "no budget")
        client.post(path, NAMED, "refused body")
    for path in "/v1/completions", "/completions":
        client.generate(path, text | SAMPLING | scored | {"n": 2, "max_tokens": 3}, "full")
        client.post(path, text | USAGE, "usage")
        client.post(path, text | {"temperature": 9}, "refused value")
        client.post(path, text | {"prompt": "a " * 20_000}, "refused long text")
        client.send(f"GET {path}", case="refused method")
        client.post(path, text | {"reasoning_budget_tokens": 5}, "budget")
    client.generate("/completion", text | native, "full")
    client.post("/completion", text | {"n_cmpl": 2, "response_fields": ["content"]}, "several")
    client.generate("/completions", text | native, "llama.cpp's fields")
    client.generate("/completions", text | {"n_predict": 3}, "n_predict")
    client.post("/completions", text | scored | {"n_predict": 3}, "n_predict and echo")
    client.post("/completions", text | {"n_predict": 3, "n": 2}, "n_predict and n")
    unnamed = PROMPT | {"max_completion_tokens": 3, "temperature": 0}
    client.generate("/completions", unnamed, "no model")
    client.post("/completions", unnamed | scored, "no model, echo")
    client.post("/completions", unnamed | {"n": 2}, "no model, n")
    mixed = {"prompt": [70, " Once upon a"], "ignore_eos": True}
    client.generate("/completions", unnamed | mixed, "mixed prompt")


def _responses(client: RecordingClient) -> None:
    path, minimal = "/v1/responses", NAMED | {"input": TEXT}
    client.generate(path, minimal, "minimal")
    ident = client.post("/responses", minimal)["id"]
    full = NAMED | SAMPLING | {"input": MESSAGES, "instructions": SYSTEM, "top_logprobs": 2}
    full |= {"previous_response_id": ident, "metadata": {"a": "b"}, "truncation": "auto"}
    full |= {"reasoning": {"effort": "none", "max_tokens": 5}, "max_output_tokens": 3}
    full |= {"text": {"format": {"type": "json_schema", "name": "a", "schema": SCHEMA}}}
    client.generate(path, full, "full")
    calling = {"tools": [{"type": "function", **FUNCTION}], "max_output_tokens": 120}
    calling |= {"tool_choice": {"type": "function", "name": "light"}}
    client.generate(path, minimal | calling, "call")
    client.send("GET /v1/responses/{id}", id=ident)
    client.send("DELETE /v1/responses/{id}", id=ident)
    client.send("GET /v1/responses/{id}", case="refused id", id=ident)


def _anthropic(client: RecordingClient) -> None:
    minimal = CHAT | {"max_tokens": 3}
    full = minimal | SAMPLING | {"system": SYSTEM, "stop_sequences": ["END"], "max_tokens": 120}
    full |= {"tools": [{"name": "light", "input_schema": SCHEMA}], "metadata": {"user_id": "ada"}}
    full |= {"tool_choice": {"type": "tool", "name": "light"}, "thinking": {"type": "disabled"}}
    for case, body in ("minimal", minimal), ("full", full):
        client.generate("/v1/messages", body, case)
        client.post("/v1/messages/count_tokens", body, case)
    for path in "/messages", "/v1/v1/messages", "/messages/count_tokens":
        client.post(path, minimal)
    client.post("/v1/messages", NAMED, "refused body")


def _ollama(client: RecordingClient) -> None:
    full = {"options": SAMPLING | {"num_predict": 3, "num_ctx": 1024}, "format": SCHEMA}
    full |= {"think": False, "logprobs": True, "top_logprobs": 2, "keep_alive": "1h"}
    for path, minimal in ("/api/chat", CHAT), ("/api/generate", NAMED | {"prompt": TEXT}):
        client.generate(path, minimal, "minimal")
        client.generate(path, minimal | full, "full")
        client.post(path, NAMED, "load")
        client.post(path, minimal | {"model": "absent"}, "refused model")
    raw = NAMED | PROMPT | {"raw": True, "options": {"reasoning_budget_tokens": 5}}
    client.generate("/api/generate", raw, "raw with a budget")
    for path in "/api/tags", "/api/ps", "/api/version":
        client.send(f"GET {path}")
    client.post("/api/pull", NAMED, "installed")
    client.send("POST /api/blobs/{digest}", {}, "refused upload", digest="sha256:0")
    client.send("DELETE /api/delete", {"model": "absent"}, "refused model")


def _texts(client: RecordingClient) -> None:
    full = NAMED | {"content": TEXT, "add_special": True, "parse_special": False}
    for path in "/tokenize", "/v1/tokenize":
        client.post(path, PROMPT, "minimal")
        client.post(path, full, "full")
        client.post(path, CHAT, "messages")
    client.post("/tokenize", full | {"with_pieces": True}, "pieces")
    client.post("/detokenize", {"tokens": [70]}, "minimal")
    client.post("/detokenize", NAMED | {"tokens": [70, 71]}, "full")
    client.post("/apply-template", {"messages": MESSAGES}, "minimal")
    client.post("/apply-template", CHAT | {"tools": TOOLS, "add_generation_prompt": False}, "full")
    full = NAMED | {"input": ["a", "b"], "dimensions": 8, "truncate": True}
    for path in "/v1/embeddings", "/embeddings", "/api/embed", "/api/embeddings":
        client.post(path, NAMED | {"input": "a"}, "minimal")
        client.post(path, full | {"encoding_format": "base64"}, "full")
    client.post("/api/embeddings", NAMED | PROMPT, "prompt")


def _page(client: RecordingClient) -> None:
    for path in "/", "/page/{name}", "/healthz", "/health", "/v1/health", "/props":
        client.send(f"GET {path}", name="index.html")
    client.send("GET /page/member", case="refused URL")
    client.post("/markdown", {"text": "a"}, "minimal")
    client.post("/markdown", {"text": "# A\n\n- *b* `c` $d$\n\n```sh\ne\n```"}, "full")
    client.post("/formula", {"latex": r"\frac{a}{b}"})
    client.post("/keys", {"add": ALIAS, "owner": True, "manage_models": True}, "add")
    client.post("/pair", {"name": "recorded-phone", "page": "http://pi.local:8000/"})
    client.send("GET /keys")
    client.post("/keys", {"remove": ALIAS}, "remove")
    client.run("key remove recorded-phone")


def _commands(client: RecordingClient) -> None:
    options = "--system brief --max-tokens 2 --temperature 0 --seed 1 --kl-budget 0 --wait 60"
    client.run(f"ask hi --model {ALIAS}")
    client.run(f"ask hi --model {ALIAS} {options} --no-think --stats")
    client.run(f"ask --model {ALIAS} --raw", typed="Once")
    client.run(f"ask hi --model {ALIAS} --reasoning-budget 5")
    client.run("ask hi --model absent", "refused model")
    client.run(f"chat --model {ALIAS} {options}", typed="hi\n")
    client.run(f"run {ALIAS} hi")
    for line in f"key add {ALIAS} --manage-models", "key list", f"key rm {ALIAS}":
        client.run(line)
    client.run("key remove absent", "refused name")
    for line in "health", "status", "status --verbose", "auction", "gossip --once":
        client.run(line)
