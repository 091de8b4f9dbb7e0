"""`coeld chat` holds a conversation in the terminal.

The history is sent each time. The daemon drops the oldest turns when the answer needs their room,
and they are not sent again.
"""

import argparse
import re
import sys
from contextlib import suppress
from itertools import tee
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from coeld.errors import BadRequest, CoeldError
from coeld.host.daemon_client import STATUS_S, get_json
from coeld.ui.client import socket_of, stream_with_retries, wait_for_daemon
from coeld.ui.commands.ask import add_asking_options, sampling, show
from coeld.ui.daemon_lease import leased
from coeld.ui.prompt import LineReader

Messages = list[dict[str, str]]

LEAVING: Final = "/exit", "exit", "quit", "/quit", "/bye"
COMMAND: Final = re.compile(r"/[a-z]+|/(clear|help|load|save|set|show) .*")
"""Such a line is meant as a command, coeld's or Ollama's, and is never sent to the model. Others
that begin with a slash may be questions about a path."""
SET_SYSTEM: Final = re.compile(r"/set system(\s.*)?", re.DOTALL)
SET_TEMPERATURE: Final = re.compile(r"/set (?:parameter )?temperature\b(.*)")
SET_BUDGET: Final = re.compile(r"/think\s+(-1|[0-9]{1,7})")
HELP: Final = """\
/clear   begin a new conversation
/model   list the models; /model NAME: continue with that one
/think   let the model reason before it answers; /nothink: answer at once
         /think N: reason for at most N tokens (-1: no limit)
/set     /set system TEXT: change the system prompt; /set temperature T
/exit    end (also: exit, quit, Ctrl-D)
Ctrl-C   stop the answer
Up       earlier messages, also of earlier runs
Pasted lines are one message: Enter sends it."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_asking_options(parser)


def run(arguments: argparse.Namespace) -> None:
    with leased(socket_of(arguments)):
        wait_for_daemon(arguments)  # fails before anything is typed
        chat(arguments)


def chat(arguments: argparse.Namespace) -> None:
    """Goes on after an error. If a script has sent the messages, raises CoeldError at the end."""
    socket = socket_of(arguments)
    messages: Messages = []
    prompt, failures = LineReader(), 0
    print("Ctrl-C stops an answer, Ctrl-D ends, /help lists the commands.", file=sys.stderr)
    while (text := _read_message(prompt)) is not None:
        try:
            _handle(messages, text, arguments, socket)
        except CoeldError as exc:
            print(f"coeld: {exc}", file=sys.stderr)
            failures += 1
    if failures and not prompt.by_hand:
        raise CoeldError(f"{failures} of the messages failed.")


def _handle(messages: Messages, text: str, arguments: argparse.Namespace, socket: Path) -> None:
    """Runs a command or sends a message. Raises CoeldError."""
    word = text.strip()
    if word == "/clear":
        messages.clear()
        print("A new conversation begins.", file=sys.stderr)
    elif word in ("/think", "/nothink"):
        arguments.think = word == "/think"
        print(f"Thinking is {'on' if arguments.think else 'off'}.", file=sys.stderr)
    elif found := SET_BUDGET.fullmatch(word):
        arguments.think, arguments.reasoning_budget = True, int(found[1])
        limit = "without a limit" if found[1] == "-1" else f"for at most {found[1]} tokens"
        print(f"Thinking is on, {limit}.", file=sys.stderr)
    elif word in ("/help", "/?"):
        print(HELP, file=sys.stderr)
    elif word.partition(" ")[0] == "/model":
        _choose_model(word.removeprefix("/model").strip(), arguments, socket)
    elif found := SET_SYSTEM.fullmatch(word):
        arguments.system = (found[1] or "").strip()
        print(f"The system prompt is {'set' if found[1] else 'removed'}.", file=sys.stderr)
    elif found := SET_TEMPERATURE.fullmatch(word):
        _set_temperature(found[1], arguments)
    elif word.partition(" ")[0] == "/set":
        raise BadRequest("write /set system TEXT or /set temperature T.")
    elif COMMAND.fullmatch(word):
        raise BadRequest(f"there is no {word}; /help lists the commands.")
    elif word:
        _send_message(messages, text, arguments)


def _set_temperature(text: str, arguments: argparse.Namespace) -> None:
    with suppress(ValueError):
        if 0 <= (value := float(text)) <= 2:
            arguments.temperature = value
            print(f"The temperature is {value:g}.", file=sys.stderr)
            return
    raise BadRequest("the temperature must be a number from 0 to 2.")


def _choose_model(name: str, arguments: argparse.Namespace, socket: Path) -> None:
    """Switches to a model that the daemon knows. Without a name, lists the models."""
    if name:
        get_json(socket, f"/v1/models/{quote(name)}", STATUS_S)
        arguments.model = name
    else:
        models = get_json(socket, "/v1/models", STATUS_S)["data"]
        print(f"Installed: {', '.join(model['id'] for model in models)}.", file=sys.stderr)
    print(f"The chat uses {arguments.model or 'the default model'}.", file=sys.stderr)


def _read_message(prompt: LineReader) -> str | None:
    """Returns the next message, or None if the user ends the chat."""
    try:
        text = prompt.read()
    except EOFError:
        print()
        return None
    except KeyboardInterrupt:
        if not prompt.by_hand:
            raise
        print("\n(Ctrl-D or /exit ends)", file=sys.stderr)
        return ""
    return None if text.strip() in LEAVING else text


def _send_message(messages: Messages, text: str, arguments: argparse.Namespace) -> None:
    """Sends a message, prints the answer, and records both. An unanswered message is dropped."""
    system = [{"role": "system", "content": arguments.system}] if arguments.system else []
    question = {"role": "user", "content": text}
    body: dict[str, Any] = sampling(arguments) | {"messages": [*system, *messages, question]}
    body.setdefault("x_coeld", {})["truncate_ahead"] = True
    pieces: list[str] = []
    try:
        chunks, seen = tee(stream_with_retries(arguments, "/v1/chat/completions", body))
        show(chunks, pieces, arguments.max_tokens, is_json=bool(arguments.format))
        *_, last = seen
        _forget(messages, last["usage"]["x_coeld"]["dropped_messages"])
        if (model := last["usage"]["x_coeld"].get("answered_by_model")) and not sys.stderr.isatty():
            print(f"coeld: answered by {model}.", file=sys.stderr)  # a terminal gets statistics
    except KeyboardInterrupt:
        if not pieces:
            print(file=sys.stderr)
    finally:
        if any(pieces):
            messages += [question, {"role": "assistant", "content": "".join(pieces)}]


def _forget(messages: Messages, count: int) -> None:
    """Removes the oldest messages."""
    if count:
        del messages[:count]
        text = f"the context is nearly full: the oldest {count} messages are forgotten."
        print(f"coeld: {text}", file=sys.stderr)
