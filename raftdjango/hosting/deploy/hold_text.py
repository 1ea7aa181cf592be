"""Tell the operator what visitors have experienced during a cutover or a restore."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import holding
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.holding import HoldReport


def report_hold(machines: Sequence[Machine], console: Console) -> None:
    """Show how long requests were held on the reachable machines, and whether any failed."""

    def ask(machine: Machine) -> HoldReport | None:
        with suppress(OperationAborted):
            return machine.call(holding.report)
        return None

    connected = [machine for machine in machines if machine.is_connected]
    if reports := list(filter(None, on_each(connected, ask).values())):
        console.say(describe_hold(reports))


def describe_hold(reports: Sequence[HoldReport]) -> str:
    """Return a summary of all machines' reports."""
    longest = max(reports, key=lambda report: report["duration_s"])
    duration_s = longest["duration_s"]
    limit_s = longest["limit_s"]
    if limit_s is None:
        return (
            f"The site has no proxy that could hold requests, so they failed for {duration_s:.1f} "
            "seconds."
        )
    sentences = [f"Requests were held for {duration_s:.1f} seconds."]
    if outcome := _describe_errors(reports):
        sentences.append(outcome)
    elif duration_s <= limit_s:
        sentences.append("None of them timed out.")
    if duration_s > limit_s:
        sentences.append(
            f"The proxy sends the maintenance page once it has held a request for {limit_s} "
            "seconds. To let visitors wait longer, raise DEPLOY['HOLD_S']."
        )
    return " ".join(sentences)


def _describe_errors(reports: Sequence[HoldReport]) -> str | None:
    counts = [report["error_count"] for report in reports]
    if total := sum(filter(None, counts)):
        noun = "request" if total == 1 else "requests"
        command = COMPUTER.command("logs", "--service", "access")
        return f"{total:,} {noun} got an error, which you can see with '{command}'."
    return None if None in counts else "No request got an error."
