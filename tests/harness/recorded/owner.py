"""Does what needs certain models, or changes the swarm. Record again after a change."""

from lab.daemons.agents import Daemon, alive, serving
from tests.harness.recorded.client import RecordingClient
from tests.harness.recorded.programs import MESSAGES, PROMPT, SAMPLING, SHORT, SYSTEM, TEXT

TIMED = PROMPT | {"max_tokens": 16, "ignore_eos": True}
SUBCOMMANDS = {
    "model": ("add", "list", "ls", "cp", "rm", "remove"),
    "key": ("add", "list", "ls", "rm", "remove"),
    "service": ("install", "remove"),
    "eval": ("perplexity", "kl"),
}
COMMANDS = (
    *("run", "ask", "chat", "up", "config", "pause", "resume", "invite", "join", "leave", "remove"),
    *("status", "gossip", "auction", "doctor", "health", "plan", "bench", "sim"),
    *(f"{command} {one}" for command, several in SUBCOMMANDS.items() for one in several),
)


def install(client: RecordingClient) -> None:
    """The files are in the working directory."""
    for command in COMMANDS:
        client.run(f"{command} --help")
    client.run("model add hub/tiny.gguf --name tiny")
    client.run("model add hub/tiny.gguf --name thinker --chat-template thinker.jinja")
    client.run("model add ./ranker --name ranker")
    client.run("model add ./embedder --name embedder")
    client.run("model add caller.gguf --name caller")
    client.run("model add ./seer --name seer")


def use_models(client: RecordingClient) -> None:
    own = {"model": "tiny", "from": "tiny", "parameters": SHORT | {"num_gpu": 1}}
    client.generate("/api/create", own | {"system": SYSTEM, "license": "MIT"}, "full")
    for path in "/completions", "/completion", "/v1/completions":
        client.generate(path, PROMPT, "only a prompt")
        client.post(path, {"prompt": "word " * 400}, "refused length")
    client.generate("/v1/responses", {"input": "word " * 400}, "refused length")
    client.run("chat", "refused length", typed="word " * 400)
    middle = {"input_prefix": "def f(", "input_suffix": ")"}
    extra = {"input_extra": [{"filename": "a.py", "text": "x"}], "n_indent": 1, "n_probs": 1}
    client.generate("/infill", middle, "minimal")
    client.generate("/infill", middle | PROMPT | SAMPLING | extra, "full")
    client.post("/v1/completions", PROMPT | {"suffix": "."}, "suffix")
    client.post("/api/show", {"model": "tiny"}, "minimal")
    client.post("/api/show", {"name": "tiny:latest", "verbose": True}, "full")
    _reason(client)
    minimal = {"query": "a", "documents": ["a", {"text": "b"}]}
    full = minimal | {"model": "ranker", "top_n": 1, "raw_scores": True, "truncate": True}
    for path in "/v1/rerank", "/v2/rerank", "/rerank", "/v1/reranking", "/reranking":
        client.post(path, minimal, "minimal")
        client.post(path, full, "full")
    client.post("/rerank", {"query": "a", "texts": ["a"], "return_text": True}, "texts")
    for path in "/v1/embeddings", "/api/embed":
        client.post(path, {"input": "a"}, "embedding model")


def _reason(client: RecordingClient) -> None:
    client.post("/api/create", {"model": "thinker", "from": "thinker", "parameters": SHORT})
    chat = {"model": "thinker", "messages": MESSAGES}
    client.generate("/v1/chat/completions", chat | {"reasoning_effort": "high"}, "reasoning")
    budget = {"reasoning_budget_tokens": 4, "max_tokens": 30}
    client.post("/v1/chat/completions", chat | budget, "budget")
    thinking = {"thinking": {"type": "enabled", "budget_tokens": 1024}}
    client.generate("/v1/messages", chat | thinking, "reasoning")
    client.generate("/v1/responses", {"model": "thinker", "input": TEXT}, "reasoning")
    client.generate("/api/chat", chat | {"think": True}, "reasoning")
    client.generate("/api/generate", {"model": "thinker", "think": True} | PROMPT, "reasoning")


def manage_models(client: RecordingClient) -> None:
    client.post("/api/copy", {"source": "tiny", "destination": "copy"})
    client.run("model cp tiny brief --system brief --set temperature=0")
    client.run("model rm brief")
    client.run("model rm copy --everywhere")
    client.post("/api/pull", {"model": "hf.co/org/pulled"}, "stream")
    client.send("GET /catalogue", case="state")
    client.send("GET /catalogue/fits", case="state")
    client.post("/pause", {}, "minimal")
    client.post("/pause", {"minutes": 5}, "full")
    client.post("/resume", {})
    client.run("pause --minutes 5")
    client.run("resume")
    client.post("/api/pull", {"model": "hf.co/org/a", "stream": False, "background": True}, "full")


def manage_swarm(client: RecordingClient, other: RecordingClient) -> None:
    """The other device joins and leaves twice: by requests, and by commands."""
    first, second = client.daemon, other.daemon
    address = f"127.0.0.1:{first.settings['network']['mqtt_port']}"
    client.post("/invite", {})
    first.wait(_is_encrypted)
    token = client.post("/tokens/create", {}, "minimal")["token"]
    spare = client.post("/tokens/create", {"valid_s": 600}, "full")["id"]
    client.post("/tokens/list", {})
    client.post("/tokens/revoke", {"id": spare})
    first.wait(serving)
    client.post("/v1/completions", TIMED, "alone")
    other.post("/join", {"token": token, "at": address})
    _wait_until_united(first, second)
    _watch(client)
    client.post("/links/accept", {})
    client.send("GET /bench", None, "state")
    client.post("/bench", {"model": "tiny", "prompt": [5, 6, 7], "tokens": 2}, "state")
    client.post("/copies", {"model": "tiny"})
    other.post("/leave", {})
    second.wait(lambda status: not _is_encrypted(status))
    client.post("/remove", {"device": "lost", "gone": True, "unknown": True, "yes": True})
    created = client.run("invite --token --valid-for 1h --json")
    client.run("invite --list --json")
    client.run("invite --revoke {id} --json", id=created["id"])
    client.run("remove stolen --gone --unknown --yes --json")
    client.run("remove absent", "refused name")
    token = client.run("invite --token --json")["token"]
    other.run("join --token-file - --at {address}", typed=token, address=address)
    second.wait(_is_encrypted)
    other.run("leave")


def _watch(client: RecordingClient) -> None:
    client.post("/v1/completions", TIMED, "in a swarm")
    client.daemon.wait(_has_measurements)
    for path in "/status", "/status?model=tiny", "/metrics", "/auction", "/gossip":
        client.send(f"GET {path}", case="state")
    for line in "status", "auction", "gossip --once", "doctor", "plan --swarm --model tiny":
        client.run(f"{line} --json", "state")


def _has_measurements(status: dict) -> bool:
    engine = status["engine"]
    return bool(engine["links"] and engine["stats"] and engine["stats"]["token_us"])


def _is_encrypted(status: dict) -> bool:
    return bool(status["network"]["encrypted"])


def _wait_until_united(*devices: Daemon) -> None:
    for device in devices:
        device.wait(lambda s: alive(s) == 2 and serving(s) and s["verdict"]["state"] == "ready")
