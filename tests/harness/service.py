"""Asks the service that is installed on a machine."""

from lab.installing.machine import Machine

SERVED_S = 60.0


def ask(machine: Machine) -> str:
    words = ("--raw", "--temperature", "0", "--max-tokens", "8", "--wait", str(SERVED_S))
    command = " ".join(("coeld", "ask", *words, "hello", "2>/tmp/said"))
    found = machine.run("sh", "-c", command, user="anna")
    assert found, machine.run("cat", "/tmp/said")
    return found


def shown(machine: Machine, what: str) -> str:
    return machine.run("systemctl", "show", "--value", "-p", what, "coeld.service")
