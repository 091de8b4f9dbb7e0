"""Parses the command line, runs one subcommand, and turns errors into one line and a status.

Exit status: 0 done, 1 an error that is explained on stderr, 2 a wrong command line. After Ctrl-C
the process ends by SIGINT, which a shell reports as 130, and which also ends the shell's script.

Every subcommand is a file with `add_arguments` and `run`; one with subcommands of its own sets
`run` for each. `run` returns the exit status, or None for 0, and rejects a command line with
`arguments.wrong`. The file is imported when the command line names it, so the daemon stays small.
"""

import argparse
import errno
import importlib
import io
import os
import re
import sys
from contextlib import nullcontext
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final, NoReturn

from coeld import __version__
from coeld.errors import CoeldError
from coeld.host.start_up import loading_modules
from coeld.settings import environment
from coeld.settings.config import environment_warnings

GROUPS: Final = {
    "use a model": {
        "run": "install a model if needed, then answer a question or chat",
        "ask": "ask one question and stream the answer",
        "chat": "start an interactive chat",
        "model": "add, list and remove models",
        "key": "manage API keys for programs on other machines",
    },
    "run this device": {
        "service": "install or remove the systemd service",
        "up": "run the daemon in the foreground",
        "config": "print agent.toml with every key explained",
        "pause": "leave this device's work to the others for a while",
        "resume": "end a pause",
    },
    "connect devices": {
        "invite": "print a code or token with which another device can join",
        "join": "join a swarm with a code or token from `coeld invite`",
        "leave": "take this device out of its swarm",
        "remove": "remove a lost, stolen or retired device from the swarm",
    },
    "watch and find problems": {
        "status": "show the swarm's state, devices and requests",
        "gossip": "follow what the devices tell each other",
        "auction": "explain the last bids, and who owns which experts",
        "doctor": "find what is wrong and say what to do",
        "health": "exit with 0 if the daemon answers",
    },
    "predict and measure": {
        "plan": "predict whether a model fits, and how fast it runs",
        "bench": "measure the speed of this device or the swarm",
        "eval": "measure a model's quality on a text",
        "sim": "simulate a swarm with faults",
    },
}
COMMANDS: Final = {name: purpose for group in GROUPS.values() for name, purpose in group.items()}
"""Maps each subcommand to its help line. Its file is commands/NAME.py."""

FOREIGN_COMMANDS: Final = {
    "pull": "coeld model add",
    "list": "coeld model list",
    "ls": "coeld model list",
    "show": "coeld model list",
    "rm": "coeld model rm",
    "cp": "coeld model cp",
    "ps": "coeld status",
    "serve": "coeld up",
    "start": "coeld up",
    "version": "coeld --version",
    "stop": "sudo systemctl stop coeld.socket coeld",
    "restart": "sudo systemctl restart coeld",
    "logs": "journalctl -u coeld",
}
"""Maps the commands of Ollama and Docker to those that are suggested in their place."""
SUBCOMMAND: Final = "(?:COMMAND|ACTION|WHAT)"
"""Matches the names that usage lines give to a subcommand."""
UNWRITABLE: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""These errors mean that a file can take no more output."""


class CommandParser(argparse.ArgumentParser):
    """Shows the help if a command is missing, and suggests the nearest one for a mistyped one."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.set_defaults(wrong=self.error)  # the innermost subcommand's default wins

    def error(self, message: str) -> NoReturn:
        if re.search(f"required: {SUBCOMMAND}$", message):
            self.exit(2, self.format_help())
        if found := re.match(
            f"argument {SUBCOMMAND}: invalid choice: '(.*?)'.*choose from (.*)", message
        ):
            similar = get_close_matches(found[1].lower(), re.findall(r"[\w-]+", found[2]), n=1)
            meant = f"{self.prog} {similar[0]}" if similar else ""
            if self.prog == "coeld":
                meant = FOREIGN_COMMANDS.get(found[1], meant)
            advice = f"`{self.prog} --help` lists the commands."
            if meant:
                advice = f"Did you mean `{meant}`?"
            self.exit(2, f"{self.prog}: there is no command '{found[1]}'. {advice}\n")
        if found := re.match("unrecognized arguments: ([^ =]+)", message):
            message += self._option_hint(found[1])
        super().error(message)

    def _option_hint(self, word: str) -> str:
        options = re.findall(r"--([\w-]+)", self.format_usage())
        if similar := get_close_matches(word.lstrip("-"), options, n=1, cutoff=0.7):
            return f". Did you mean --{similar[0]}?"
        is_model = "model" in options and not word.startswith("-")
        return f". Did you mean --model {word}?" if is_model else ""


def parser_for(words: list[str]) -> argparse.ArgumentParser:
    """Returns the parser, with arguments only for the subcommand that `words` names."""
    parser = CommandParser(
        prog="coeld",
        description="Turns the small computers you own into one machine that runs a language\n"
        "model none of them could run well alone.",
        epilog=_command_list(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"coeld {__version__}")
    commands = parser.add_subparsers(
        required=True, metavar="COMMAND", help="see below; `coeld COMMAND --help` lists its options"
    )
    named = next((word for word in words if word in COMMANDS), None)
    for name, purpose in COMMANDS.items():
        command = commands.add_parser(name, description=purpose)
        if name == named:
            module = importlib.import_module(f"coeld.ui.commands.{name}")
            command.set_defaults(run=getattr(module, "run", None))
            module.add_arguments(command)
    return parser


def _command_list() -> str:
    """List the subcommands by group. completion.bash finds them by their indentation."""
    lines = []
    for title, group in GROUPS.items():
        lines += [f"{title}:", *(f"    {name:<9}{purpose}" for name, purpose in group.items()), ""]
    return "\n".join(lines)


def main(words: list[str] | None = None) -> int:
    """Run these words, or the process's own command line; returns the exit status."""
    _prepare_streams()
    environment.strip_quotes(os.environ)
    try:
        with loading_modules() if words is None else nullcontext():
            arguments = _parse(sys.argv[1:] if words is None else words)
        for warning in environment_warnings(os.environ):
            print(f"coeld: {warning}", file=sys.stderr)
        status: int = arguments.run(arguments) or 0
        sys.stdout.flush()
    except CoeldError as exc:
        print(f"coeld: {exc}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print(file=sys.stderr)
        if words is not None:
            return 130
        sys.excepthook = lambda *_: None
        raise  # Python cleans up, and then ends by SIGINT
    except UnicodeEncodeError as exc:
        print(f"coeld: {_unencodable(exc)}", file=sys.stderr)
        return 1
    except OSError as exc:
        return _handle_write_error(exc)
    return status


def _parse(words: list[str]) -> argparse.Namespace:
    """Options may stand anywhere in a question, as in `run MODEL --seed 1 QUESTION`."""
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    arguments, rest = parser_for(words).parse_known_args(words)
    if rest:
        options = any(word.startswith("-") and word != "-" and " " not in word for word in rest)
        if options or not isinstance(getattr(arguments, "text", None), list):
            arguments.wrong(f"unrecognized arguments: {' '.join(rest)}")
        arguments.text = [*arguments.text, *rest]
    return arguments


def _prepare_streams() -> None:
    """Redirects closed standard streams to /dev/null. Characters that cannot be encoded are written
    as escapes, and invalid bytes are read as U+FFFD."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open(mode))  # noqa: SIM115 - open to the end
    for stream, errors in ((sys.stdin, "replace"), (sys.stdout, "backslashreplace")):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=errors)


def _unencodable(exc: UnicodeEncodeError) -> str:
    """Explains a path that the locale cannot express, or an argument in another encoding."""
    text = f"{exc.object[:200]!r} cannot be encoded as {exc.encoding}."
    return f"{text} Give it in UTF-8, and use a UTF-8 locale such as LC_ALL=C.UTF-8."


def _handle_write_error(exc: OSError) -> int:
    """Returns the exit status after a failed write to stdout. Raises `exc` for any other error."""
    failed = not isinstance(exc, BrokenPipeError)  # `coeld config | head` is no error
    if failed and exc.errno not in UNWRITABLE:
        raise exc
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # else Python tries it again
    if failed:
        advice = "Make room, or send the output elsewhere."
        print(f"coeld: writing failed: {exc.strerror}. {advice}", file=sys.stderr)
    return int(failed)
