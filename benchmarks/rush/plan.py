"""The conditions of a rush, and the rushes from which the manual's table and plot are made."""

from __future__ import annotations

from dataclasses import dataclass

CURRENT = "current"
POSTGRESQL = "postgresql"
SERVERS = ("wsgi", "asgi")
PAGES = {
    "checkout": "default",
    "pay": "default",
    "create": "default",
    "delay": "default",
    "cache": "cache",
    "upload": "files",
}
"""The alias of the database to which each page writes."""
READERS = ("browser", "api")
FAULTS = ("stall", "power-cut", "kill", "restart")
FAULT_LOAD = 0.7
STALL_S = 6


@dataclass(frozen=True)
class Rush:
    system: str
    server: str
    round_trip_ms: float
    seconds: float
    load: float | None = None
    """The offered rate as a multiple of the capacity, or None if `rate` is given."""
    rate: float | None = None
    page: str = "checkout"
    fault: str | None = None
    reader: str = "browser"

    @property
    def is_supported(self) -> bool:
        if self.system == POSTGRESQL:
            has_page = self.page in ("checkout", "pay", "create")
            return has_page and self.server == "wsgi" and not self.fault
        return self.fault != "stall" or PAGES[self.page] == "default"

    @property
    def fault_at_s(self) -> float:
        return self.seconds / 6

    def __str__(self) -> str:
        load = f"{self.load:g} x capacity" if self.load else f"{self.rate:g}/s"
        fault = f", {self.fault}" if self.fault else ""
        readers = ", API readers" if self.reader == "api" else ""
        return (
            f"{self.system}, {self.server}, {self.round_trip_ms:g} ms, "
            f"{self.page} at {load} for {self.seconds:g} s{readers}{fault}"
        )


def default_plan(seconds: float) -> list[Rush]:
    """Return the default rushes. Only the headline figures get the full duration."""

    def curve(system: str, server: str, round_trip_ms: float, highest_load: float) -> list[Rush]:
        durations = {0.5: seconds / 10, 1: seconds / 6, highest_load: seconds}
        return [Rush(system, server, round_trip_ms, s, load) for load, s in durations.items()]

    return [
        *curve(CURRENT, "asgi", 1, 2),
        *curve(CURRENT, "asgi", 20, 5),
        *curve(CURRENT, "wsgi", 1, 2),
        *curve(CURRENT, "wsgi", 20, 5),
        *(
            Rush(CURRENT, "wsgi", 20, seconds, FAULT_LOAD, fault=fault)
            for fault in ("stall", "power-cut")
        ),
        *(Rush(CURRENT, "wsgi", 20, seconds / 3, 2, page=page) for page in list(PAGES)[1:]),
        *(
            Rush(POSTGRESQL, "wsgi", round_trip_ms, seconds / 6, load)
            for round_trip_ms in (1, 20)
            for load in (0.25, 1, 2)
        ),
    ]
