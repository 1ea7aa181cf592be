"""Report a machine's services, releases and logs. Nothing here changes them."""

from __future__ import annotations

import json
import subprocess
import tempfile
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from . import probes, releases, services
from .system import StepFailed, quote_output, read_text

if TYPE_CHECKING:
    from .site import Site

PAGE_SIZE = 2000


class Availability(TypedDict):
    """Whether a machine is a good place to run a management command."""

    is_installed: bool
    has_web_server: bool
    is_raftnode_ready: bool
    is_in_service: bool
    is_stopped: bool


class Report(TypedDict):
    """What the status shows for a machine."""

    release: str | None
    description: str
    stopped_units: list[str]
    """The units that should be running and are not."""
    failed_runs: list[str]
    """The other units, such as jobs, whose last run failed."""
    is_raftnode_ready: bool
    maintenance: str | None
    is_stopped: bool
    """Whether the operator has stopped the machine."""
    has_missed_deploy: bool
    is_in_service: bool


class LogEntry(TypedDict):
    cursor: str
    time_us: int
    service: str
    message: str


def get_availability(site: Site) -> Availability:
    """Return which parts of the site work on this machine."""
    return {
        "is_installed": site.manage_script.exists(),
        "has_web_server": bool(services.installed_unit(site.web_unit)),
        "is_raftnode_ready": probes.raftnode_problem(site) is None,
        "is_in_service": _is_in_service(site),
        "is_stopped": site.stopped_file.exists(),
    }


def _is_in_service(site: Site) -> bool:
    # A request to the socket would start a web server that was stopped on purpose.
    if site.maintenance_file.exists() or not services.is_active(site.web_unit):
        return False
    return probes.is_serving(site)


def get_report(site: Site) -> Report:
    """Return the machine's release, and everything that is wrong with its services."""
    permanent = services.permanent_units(site, services.installed_files(site))
    states = {unit: services.get_property(unit, "ActiveState") for unit in _units(site)}
    release = current_release(site)
    return {
        "release": release,
        "description": list_releases(site).get(release or "", ""),
        "stopped_units": [
            unit for unit in states if unit in permanent and states[unit] != "active"
        ],
        "failed_runs": [
            unit for unit in states if unit not in permanent and states[unit] == "failed"
        ],
        "is_raftnode_ready": probes.raftnode_problem(site) is None,
        "has_missed_deploy": probes.web_status(site) == "outdated",
        "maintenance": read_text(site.maintenance_file),
        "is_stopped": site.stopped_file.exists(),
        "is_in_service": _is_in_service(site),
    }


def _units(site: Site) -> list[str]:
    # The pattern NAME-* would also match the units of a site called NAME-staging.
    installed = [Path(path).name for path in services.installed_files(site)]
    units = [name for name in installed if name.endswith((".service", ".socket", ".timer"))]
    return sorted({*units, site.cutover_unit, site.manage_unit})


def current_release(site: Site) -> str | None:
    """Return the last release that started successfully."""
    return site.current_link.readlink().name if site.current_link.is_symlink() else None


def list_releases(site: Site) -> dict[str, str]:
    """Return the description of each retained release that has been in service, latest first."""
    descriptions = {}
    for release_id in releases.history(site):
        record: Any = releases.find_build(site, release_id)
        if record is not None:
            # The records of release 0.5 have no description.
            descriptions[release_id] = record.get("release", {}).get("description", "")
    return descriptions


def read_env_file(site: Site) -> str:
    """Return the text of the environment file, which is empty on a new machine."""
    return read_text(site.env_file) or ""


def list_services(site: Site) -> list[str]:
    """Return the short names of the site's units, such as "web"."""
    return sorted({_service_name(site, unit) for unit in _units(site)})


def _service_name(site: Site, unit: str) -> str:
    return unit.removeprefix(f"{site.name}-").rpartition(".")[0]


def read_log(site: Site, names: list[str], options: list[str]) -> list[LogEntry]:
    """Return the first `PAGE_SIZE` entries of these services that journalctl's options select."""
    units = [f"--unit={unit}" for unit in _units(site) if _service_name(site, unit) in names]
    if not units:
        return []
    command = ["journalctl", "--quiet", "--all", "--output=json", *units, *options]
    with (
        tempfile.TemporaryFile("w+", errors="replace") as errors,
        subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors
        ) as process,
    ):
        assert process.stdout is not None
        lines = list(islice(process.stdout, PAGE_SIZE))
        if len(lines) == PAGE_SIZE:
            process.kill()
        elif process.wait():
            errors.seek(0)
            raise StepFailed(f"journalctl could not read the logs:\n{quote_output(errors.read())}")
    return [_parse_entry(site, json.loads(line)) for line in lines]


def _parse_entry(site: Site, fields: dict[str, Any]) -> LogEntry:
    # systemd's own messages about a unit, such as its exit status, name the unit in UNIT.
    unit = fields.get("UNIT") or fields.get("_SYSTEMD_UNIT")
    return {
        "cursor": fields["__CURSOR"],
        "time_us": int(fields["__REALTIME_TIMESTAMP"]),
        "service": _service_name(site, _field_text(unit)),
        "message": _field_text(fields.get("MESSAGE")),
    }


def _field_text(value: Any) -> str:
    """Decode a field. Unprintable text is a list of bytes, and a repeated field is a list too."""
    if not isinstance(value, list):
        return value or ""
    if all(isinstance(item, int) for item in value):
        return bytes(value).decode(errors="replace")
    return " ".join(map(_field_text, value))
