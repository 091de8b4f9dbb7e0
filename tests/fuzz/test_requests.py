"""No request harms a real daemon or another request. `python -m tests.fuzz` tries random seeds."""

from itertools import islice

import pytest

from lab.sizes import sized
from tests.fuzz.bodies import PATHS, Case, cases
from tests.fuzz.grammars import examples
from tests.fuzz.models import MODELS, store_with
from tests.fuzz.server import ENDS, objects_in, served
from tests.harness.large_constraints import request_fields

pytestmark = pytest.mark.swarm

EXAMPLES = sized(40, 200)
HI = {"messages": [{"role": "user", "content": "Hi"}]}
PROMPTS = dict.fromkeys(PATHS, HI) | {
    **{protocol: {"prompt": "Hi"} for protocol in ("text", "generate", "llamacpp")},
    "responses": {"input": "Hi"},
    "infill": {"input_prefix": "Hi", "input_suffix": ""},
}
LATE_DEAD_END = {
    "type": "array",
    "prefixItems": [{"const": "begun"}, {"$ref": "#/prefixItems/1"}],
    "minItems": 2,
}
"""The search for dead ends follows no reference into a list, so only the mask finds this one."""
FINDINGS = {
    "smallest integer": ("chat", {"json_schema": {"const": -(2**63)}}),
    "large divisor": ("chat", {"json_schema": {"type": "integer", "multipleOf": 2**31 - 1}}),
    "chain of references": ("text", request_fields("chain", 1000)),
    "chain of rules": ("text", request_fields("Lark chain", 3000)),
    "many required names": ("text", request_fields("required", 50_000)),
    "copies of copies": ("text", request_fields("doubling", 30)),
    "allowed tool that is no object": (
        "chat",
        {"tool_choice": {"allowed_tools": {"tools": [{"function": 1}]}}},
    ),
    "number beyond a float": ("responses", {"metadata": {"a": 1e999}}),
}


def case_of(protocol: str, fields: dict) -> Case:
    options = {
        "cache_prompt": False,
        "seed": 0,
        "chat_template_kwargs": {"reasoning_effort": "off"},
    }
    options |= {"max_tokens": 24, "max_output_tokens": 24}
    options = {"options": options} if protocol in ("ollama", "generate") else options
    return Case(protocol, {"model": "tiny"} | PROMPTS[protocol] | options | fields)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fuzz")
    with served(store_with("qwen4", folder), folder) as running:
        yield running


def fuzz(server, seed: int, is_cached: bool) -> None:
    server.counts.clear()
    for case in islice(examples(cases(is_cached), seed), EXAMPLES):
        print(ascii(case))
        server.check(case)
    server.check_leaks(is_cached)
    print(server.counts)
    assert server.counts["sampled"] > server.counts["awaited"] / 2


def test_the_fuzzed_engine_verifies_and_rejects_drafts(server) -> None:
    server.counts.clear()
    server.check(case_of("text", {"prompt": "12345 " * 4, "regex": "123[0-9]{20}"}))
    assert server.counts["drafted_tokens"] > server.counts["accepted_tokens"]


def test_random_requests_end_only_themselves_and_leave_no_pages(server) -> None:
    fuzz(server, 0, is_cached=False)


@pytest.mark.parametrize("model", sized(["granite"], MODELS))
def test_random_requests_suit_a_template_and_the_prefix_cache(model, granite_store, tmp_path):
    with served(store_with(model, tmp_path), tmp_path) as server:
        fuzz(server, 1, is_cached=True)
        assert server.counts["accepted_tokens"]


@pytest.mark.parametrize("name", FINDINGS)
def test_an_earlier_finding_stays_mended(server, name: str) -> None:
    server.check(case_of(*FINDINGS[name]))


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("protocol", PATHS)
def test_a_failure_in_mid_answer_has_the_form_of_its_protocol(server, protocol, stream) -> None:
    typed = {"format": {"type": "json_schema", "schema": LATE_DEAD_END}}
    forms = {"json_schema": LATE_DEAD_END, "format": LATE_DEAD_END}
    case = case_of(protocol, forms | {"text": typed, "output_config": typed, "stream": stream})
    status, reply = server.check(case._replace(has_neighbour=stream))
    *chunks, last = objects_in(reply)
    assert (status, len(chunks) >= len("begun")) == (200 if stream else 400, stream)
    assert not any(end in reply for end in ENDS[protocol])
    match protocol, stream, last:
        case "ollama" | "generate", _, {"error": str(message)}:
            assert b"data:" not in reply
        case "anthropic", _, {"type": "error", "error": {"type": kind, "message": message}}:
            assert (kind, b"event: error\n" in reply) == ("invalid_request_error", stream)
        case "responses", True, {"response": {"error": {"code": code, "message": message}}}:
            assert (code, b"event: response.failed\n" in reply) == ("invalid_prompt", True)
        case "llamacpp" | "infill", _, {"error": {"code": 400, "type": kind, "message": message}}:
            assert kind == "invalid_request_error"
        case _:
            assert protocol in ("chat", "text") or (protocol, stream) == ("responses", False)
            assert last["error"]["code"] == "grammar_dead_end"
            message = last["error"]["message"]
    assert "no way to complete the answer" in message
    server.check_leaks(is_cached=False)
