"""The bar at the top of every page, which shows the machines and which of them are up.

The bar describes the `default` database, which holds the bookings. `machines.js` fetches the bar
again twice per second.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS
from django.http import HttpResponse
from django.template.loader import render_to_string
from django.utils.functional import SimpleLazyObject
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_GET

from demo_site.layout import current_layout
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.formats.wire.status import Health, MemberState
from raftdjango.node.status.summary import join_names
from raftdjango.ops.health.overview import get_overview, has_raftnode_exited

if TYPE_CHECKING:
    from django.http import HttpRequest

    from raftdjango.formats.wire.status import MemberStatus
    from raftdjango.ops.health.overview import Overview

CACHE_TTL_S = 0.25
UP = "up"
DOWN = "down"
REMOVED = "removed"
UNKNOWN = "unknown"
STATE_LABELS: dict[str, str] = {
    MemberState.UP: UP,
    MemberState.BEHIND: "catching up",
    MemberState.DOWN: DOWN,
    MemberState.UNKNOWN: "not responding",
}


@dataclass(frozen=True)
class Machine:
    """One machine, as it is shown to a visitor."""

    name: str
    state: str
    is_leader: bool
    url: str | None
    """The address of the current page on this machine, or None if the machine has no website."""


@dataclass(frozen=True)
class MachineBar:
    """The contents of the bar."""

    local_name: str
    machines: list[Machine]
    summary: str

    @property
    def alternatives(self) -> list[Machine]:
        """The other machines that a visitor could use instead of this one."""
        return [
            machine
            for machine in self.machines
            if machine.state in (UP, UNKNOWN) and machine.url and machine.name != self.local_name
        ]


class _OverviewCache:
    """Limits how often this process requests the status, however many pages are open."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._expires_at = 0.0
        self._overview: Overview | None = None

    def get(self) -> Overview:
        """Return the status from this machine's raftnode or, if it is down, from another one."""
        with self._lock:
            if self._overview is None or time.monotonic() >= self._expires_at:
                self._overview = get_overview(DEFAULT_DB_ALIAS)
                self._expires_at = time.monotonic() + CACHE_TTL_S
            return self._overview


_cache = _OverviewCache()


def is_this_machine_down() -> bool:
    """Return whether this machine's raftnode has exited, so that any wait would be in vain."""
    return DEFAULT_DB_ALIAS in replicated_aliases() and has_raftnode_exited(DEFAULT_DB_ALIAS)


def build_bar(path: str) -> MachineBar:
    """Return the bar, with links to the page at `path` on each machine."""
    local_name = get_settings().node_id
    if DEFAULT_DB_ALIAS not in replicated_aliases():
        return MachineBar(local_name, [], "This site runs on plain SQLite, without replication.")
    overview = _cache.get()
    layout = current_layout()
    urls = {name: layout.site_url(name) + path.removeprefix("/") for name in layout.node_ids}
    if overview.is_removed:
        return _bar_of_removed_machine(local_name, overview, urls)
    machines = []
    for row in overview.status["members"]:
        state = _state_label(row)
        machine = Machine(
            name=row["id"],
            state=state,
            is_leader=state == UP and row["id"] == overview.status.get("leader"),
            url=urls.get(row["id"]),
        )
        machines.append(machine)
    return MachineBar(local_name, machines, _summarize(machines, overview))


def _bar_of_removed_machine(name: str, overview: Overview, urls: dict[str, str]) -> MachineBar:
    """Return the bar for a machine to which the members no longer report their state."""
    states = {row["id"]: UNKNOWN for row in overview.status["members"]} | {name: REMOVED}
    machines = [
        Machine(name=other, state=state, is_leader=False, url=urls.get(other))
        for other, state in sorted(states.items())
    ]
    summary = f"{name} was removed from the cluster, and its data is outdated. Use another machine."
    return MachineBar(name, machines, summary)


def _state_label(row: MemberStatus) -> str:
    if row["id"] == get_settings().node_id and is_this_machine_down():
        return DOWN  # The other machines may not have noticed yet.
    if row.get("reason_code") == "no_leader":
        return UP  # The machine is fine, and the summary explains what it is waiting for.
    return STATE_LABELS.get(row["state"], "not ready")


def _summarize(machines: list[Machine], overview: Overview) -> str:
    """Say which machines are down, and whether bookings work."""
    down = [machine.name for machine in machines if machine.state == DOWN]
    outlook = _describe_bookings(machines, overview)
    if not down:
        return outlook
    verb = "is" if len(down) == 1 else "are"
    return f"{join_names(down)} {verb} down. {outlook}"


def _describe_bookings(machines: list[Machine], overview: Overview) -> str:
    up = [machine.name for machine in machines if machine.state == UP]
    if overview.status["health"]["state"] in (Health.READ_ONLY, Health.DOWN) or not up:
        return "Until most of the machines are up, only anonymous visitors can browse."
    if not any(machine.is_leader for machine in machines):
        return "Bookings wait a moment while a new leader is elected."
    if len(up) < len(machines):
        return f"Bookings still work on {join_names(up)}."
    count = len(replicated_aliases())
    databases = "the database" if count == 1 else f"all {count} databases"
    return f"Every machine is up and has a copy of {databases}."


def bar_context(path: str) -> dict[str, Any]:
    """Return the template context for the bar. Pages without a bar don't query the raftnode."""
    return {"machine_bar": SimpleLazyObject(lambda: build_bar(path)), "machine_bar_path": path}


def context_processor(request: HttpRequest) -> dict[str, Any]:
    """Add the bar to the context of every template."""
    return bar_context(request.get_full_path())


@require_GET
@never_cache
def bar_view(request: HttpRequest) -> HttpResponse:
    """Return only the bar, for the page that the `path` query parameter names."""
    context = bar_context(request.GET.get("path", "/"))
    return HttpResponse(render_to_string("booking/_machines.html", context))
