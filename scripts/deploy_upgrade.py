"""Switches the hosts of scripts/deploy to the staged release, and back if that fails.

Releases that can work in one swarm are switched one host at a time, and others on all hosts
together. Each host keeps its previous release as a fallback until all have passed their checks, so
an interrupted upgrade can be resumed or undone by a later command.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterable, Sequence
from typing import NoReturn

import deploy_ssh
import deploy_status as status
from deploy_ssh import DeployError, Host, confirm, names, on_all, wait_for
from deploy_status import Report

LEVEL_MIN = 1
"""Releases from this level on work together if their protocols are equal, whatever their levels."""
RESTORED = "The upgrade failed. All run their previous version again."
RESTORED_BUT_FAILING = "The previous version is back, but fails too. Run `sudo coeld doctor`."
NOT_RESTORED = "Going back failed too. Repeat this command."


def upgrade(hosts: Sequence[Host], options: argparse.Namespace) -> None:
    """Bring these hosts, which all have a service, to the release that they have staged."""
    if all(host.staged["is_current"] and not host.saved for host in hosts):
        return
    _accept_interrupted(hosts)
    if changed := [host for host in hosts if host.saved or not host.staged["is_current"]]:
        if reason := _why_together(hosts, options):
            _switch_together(hosts, changed, reason, options)
        else:
            RollingUpgrade(hosts, changed, options).run()
    on_all(hosts, lambda host: host.step("clean"))


def _was_rolling(host: Host) -> bool:
    return bool(host.saved) and host.saved.get("served") is not None


def _accept_interrupted(hosts: Sequence[Host]) -> None:
    """The release of an interrupted upgrade becomes the fallback only if all hosts run it, and it
    passes its check."""
    if not (interrupted := [host for host in hosts if host.saved]):
        return
    is_resumed = all(_was_rolling(host) and host.staged["is_current"] for host in interrupted)
    is_mixed = len({host.before["version"] for host in hosts}) > 1
    if is_resumed or is_mixed or _failures(interrupted, _own_check, timeout_s=0):
        print(f"An upgrade of {names(interrupted)} was interrupted. Its fallback is kept.")
        return
    for host in interrupted:
        host.step("accept")
        host.saved = None


def _own_check(host: Host) -> str:
    return host.step("check")


def _failures(hosts: Sequence[Host], check: Callable[[Host], str], timeout_s: float) -> str:
    """Like `wait_for`, but return the error."""
    try:
        wait_for(hosts, check, timeout_s)
    except DeployError as exc:
        return str(exc)
    return ""


def _are_compatible(hosts: Sequence[Host]) -> bool:
    found = [each for host in hosts for each in host.staged["protocols"]]
    return all(each and each[:-1] == found[0][:-1] and each[-1] >= LEVEL_MIN for each in found)


def _why_together(hosts: Sequence[Host], options: argparse.Namespace) -> str:
    """Return why the hosts cannot be switched one at a time, or "" if they can."""
    if not _are_compatible(hosts):
        return "the releases are not compatible"
    if not all(host.staged["keeps_settings"] for host in hosts):
        return "their settings change"  # members with different settings may not work together
    if any(host.saved and not _was_rolling(host) for host in hosts):
        return "the interrupted upgrade did so"
    return "--together was given" if options.together else ""


def _unnamed_members(hosts: Sequence[Host]) -> str:
    """Return the names of the members, running or not, that the command line leaves out."""
    members = {node: name for host in hosts for node, name in host.before["names"].items()}
    named = {host.before["node"] for host in hosts}
    if None in named:  # any of the members may be the host whose service does not answer
        return ""
    return ", ".join(sorted(name for node, name in members.items() if node not in named))


def _confirm_or_stop(yes: bool) -> None:
    if not confirm("Continue?", yes):
        raise DeployError("The upgrade was not confirmed. No service was changed.")


def _print_switching(hosts: Sequence[Host], how: str) -> None:
    print(f"Switching {names(hosts)} {how} ..." if hosts[1:] else f"Switching {names(hosts)} ...")


def _restore(host: Host) -> None:
    if kept := host.step("restore"):
        print(f"{host.name}: the newer settings are saved as {kept}.")


def _end_failed_upgrade(hosts: Sequence[Host], failures: str) -> NoReturn:
    """`failures` says what is wrong with the restored hosts, if anything."""
    on_all(hosts, lambda host: host.step("clean"))
    raise DeployError(f"{failures}\n{RESTORED_BUT_FAILING}" if failures else RESTORED)


def _switch_together(
    hosts: Sequence[Host], changed: Sequence[Host], reason: str, options: argparse.Namespace
) -> None:
    """Unless each host then does what it did before, switch all back."""
    if not _are_compatible(hosts) and (unnamed := _unnamed_members(hosts)):
        print(f"Warning: the releases are not compatible, and these are left behind: {unnamed}.")
        _confirm_or_stop(options.yes)
    on_all([host for host in changed if not host.saved], lambda host: host.step("save"))
    try:
        _print_switching(changed, f"together, because {reason}")
        on_all(changed, lambda host: host.step("switch"))
        wait_for(changed, _own_check, options.timeout)
    except (DeployError, KeyboardInterrupt) as exc:
        print(f"{exc}\nGoing back ...")
        try:
            on_all(changed, _restore)
        except DeployError as again:
            raise DeployError(f"{again}\n{NOT_RESTORED}") from None
        _end_failed_upgrade(hosts, _failures(changed, _own_check, options.timeout))


class Progress:
    """Prints what one host is waiting for. Polling repeats itself, so each line appears once."""

    def __init__(self, host: Host, order: Sequence[Host]) -> None:
        self._prefix = f"[{order.index(host) + 1}/{len(order)}] {host.name}"
        self._printed: set[str] = set()

    def __call__(self, text: str) -> None:
        if text not in self._printed:
            self._printed.add(text)
            print(f"{self._prefix}: {text}")


class RollingUpgrade:
    """Restarts one host at a time, while the standbys on the other members serve its share."""

    def __init__(
        self, hosts: Sequence[Host], changed: Sequence[Host], options: argparse.Namespace
    ) -> None:
        self._hosts, self._options = hosts, options
        # After an interruption, a host may still be starting. No other may stop before it is back.
        self._order = sorted(changed, key=lambda one: (not one.staged["is_current"], not one.saved))

    def run(self) -> None:
        self._announce()
        for index, host in enumerate(self._order):
            try:
                self._upgrade(host, Progress(host, self._order))
                # A fault may show only once an upgraded host coordinates or stands in for another.
                wait_for(self._order[:index], self._check, self._options.timeout)
            except DeployError as exc:
                print(f"{exc}\nGoing back ...")
                others = (each for each in reversed(self._order) if each is not host)
                self._go_back([each for each in (host, *others) if each.saved])

    def _announce(self) -> None:
        if unnamed := _unnamed_members(self._hosts):
            print(f"Members that are not named keep their version: {unnamed}.")
        reports = self._reports()
        warnings = [
            f"Warning: while {host.name} restarts, {reason}"
            for host in self._order
            if host in reports and not host.staged["is_current"]
            for reason in status.outages(reports[host], _peers(host, reports))
        ]
        if warnings:
            print(*warnings, sep="\n")
        if warnings and any(len(status.present(report)) > 1 for report in reports.values()):
            _confirm_or_stop(self._options.yes)
        _print_switching(self._order, "one at a time")

    def _upgrade(self, host: Host, progress: Progress) -> None:
        if host.staged["is_current"]:
            progress(f"it already runs coeld {host.staged['version']}.")
        else:
            report = self._drain(host, progress)
            if not host.saved:
                served = status.served_models(report) if report else []
                host.saved = host.step("save", served=served)
            progress(f"restarting with coeld {host.staged['version']} ...")
            host.step("switch")
        self._wait_until_back(host, progress)

    def _go_back(self, hosts: Sequence[Host]) -> NoReturn:
        """A restored host may fail its check because of one that is not restored yet, so only a
        last check of all decides the outcome."""
        errors = []
        for host in hosts:
            progress = Progress(host, hosts)
            try:
                self._drain(host, progress)
                progress("restarting with its previous version ...")
                _restore(host)
            except DeployError as exc:
                errors.append(str(exc))
                continue
            try:
                self._wait_until_back(host, progress)
            except DeployError as exc:
                print(exc)
        if errors:
            raise DeployError("\n".join([*errors, NOT_RESTORED]))
        _end_failed_upgrade(self._hosts, _failures(hosts, self._problem, self._options.timeout))

    def _drain(self, host: Host, progress: Progress) -> Report | None:
        """Wait until a restart disturbs nobody, or the time is up. Return the host's report."""
        limit_s = self._options.drain_timeout
        deadline = time.monotonic() + limit_s
        while True:
            reports = self._reports()
            if not (obstacle := _restart_obstacle(host, reports)):
                return reports.get(host)
            if time.monotonic() >= deadline:
                progress(f"going on after {limit_s:.0f} s (--drain-timeout), although {obstacle}")
                return reports.get(host)
            progress(f"waiting for up to {limit_s:.0f} s, because {obstacle}")
            time.sleep(deploy_ssh.POLL_S)

    def _wait_until_back(self, host: Host, progress: Progress) -> None:
        def problem(host: Host) -> str:
            if found := self._problem(host):
                progress(f"waiting: {found}")
            return found

        began = time.monotonic()
        wait_for([host], problem, self._options.timeout)
        progress(f"it is back in service after {time.monotonic() - began:.0f} s.")

    def _problem(self, host: Host) -> str:
        """The host's own check also passes while standbys answer in its place. So it must serve its
        share too, as seen by every host that worked with it."""
        if problem := self._check(host):
            return problem
        if host not in (reports := self._reports()):
            return "the service does not answer."
        if status.is_removed(reports[host]):
            return ""
        node, served = host.saved["node"], host.saved["served"]
        views = reports[host], *_witnesses(host, _peers(host, reports))
        return next((each for view in views for each in status.unserved(view, node, served)), "")

    def _check(self, host: Host) -> str:
        """A member that no other host sees either has gone away by itself, for example to sleep."""
        witnesses = _witnesses(host, self._reports().values())
        seen = {node for report in witnesses for node in status.present(report)}
        return host.step("check", away=sorted({*host.saved["present"]} - seen) if seen else [])

    def _reports(self) -> dict[Host, Report]:
        """A host that cannot be reached is left out here, and fails when its turn comes."""

        def report(host: Host) -> tuple[Host, Report | None]:
            try:
                return host, host.step("report")
            except DeployError:
                return host, None

        return {host: found for host, found in on_all(self._hosts, report) if found}


def _peers(host: Host, reports: dict[Host, Report]) -> list[Report]:
    """Return the reports of the other hosts that run in this host's swarm."""
    members = status.present(reports[host])
    others = (report for other, report in reports.items() if other is not host)
    return [report for report in others if status.node_of(report) in members]


def _witnesses(host: Host, reports: Iterable[Report]) -> list[Report]:
    """Select the reports of the other hosts that worked with this one before its restart."""
    others = {*host.saved["present"]} - {host.saved["node"]}
    return [report for report in reports if status.node_of(report) in others]


def _restart_obstacle(host: Host, reports: dict[Host, Report]) -> str:
    if host not in reports:  # its service is not running
        return ""
    own, peers = reports[host], _peers(host, reports)
    if status.has_running_answers(own):
        return "it has running answers."
    if any(status.outages(own, peers)) and any(map(status.has_running_answers, peers)):
        return "running answers on other hosts need it."
    node = status.node_of(own)
    return next(
        (each for view in (own, *peers) for each in status.restart_obstacles(view, node)), ""
    )
