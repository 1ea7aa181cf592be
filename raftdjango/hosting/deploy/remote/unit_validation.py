"""Decide whether root may install the units that a release has generated.

The units come from the project's own Python, so any of its packages, and any process of the site's
user, can alter them. They must not give that user more privileges than it already has.

systemd has too many ways to run something as root to list them all. This module therefore accepts
only the directives that `hosting/systemd/` uses, in the syntax in which it writes them.
"""

from __future__ import annotations

import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from .site import ownership_line
from .system import StepFailed

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from .site import Site

SECTIONS = {".service": "[Service]", ".socket": "[Socket]", ".timer": "[Timer]"}
HARMLESS_DIRECTIVES = {
    "[Unit]": "After Before Description RequiresMountsFor StartLimitIntervalSec",
    "[Service]": """
        CapabilityBoundingSet KillMode LimitNOFILE NoNewPrivileges NotifyAccess OOMPolicy
        OOMScoreAdjust PrivateDevices PrivateTmp ProtectSystem ReadWritePaths RemainAfterExit
        Restart RestartForceExitStatus RestartSec RuntimeDirectoryMode RuntimeDirectoryPreserve
        StateDirectoryMode SyslogIdentifier TasksMax TimeoutStartSec TimeoutStopSec Type
        KillSignal WorkingDirectory
    """,
    "[Socket]": "SocketMode",
    "[Timer]": "AccuracySec OnCalendar Persistent RandomizedDelaySec",
    "[Install]": "",
}
"""The directives that may have any value."""
COMMAND_DIRECTIVES = ("ExecStartPre", "ExecStart", "ExecReload", "ExecStop", "ExecStopPost")
WORD = r'(?:[\w@%+=:,./${}-]+|"(?:[^"\\]|\\["\\])*")'
COMMAND = rf'-?(?="?[\w/]){WORD}(?: {WORD})*'
"""Excludes the prefixes `+` and `!`, which run a command as root, and an unquoted semicolon, which
starts another command."""
PROXY_ROOT_COMMAND = '-+/bin/sh -c "echo 1 > /proc/sys/net/ipv4/tcp_migrate_req"'
PROXY_VARIABLE = r"(?:XDG_|GO)[A-Z_]+=[\w%/-]+"
"""`PROXY_ROOT_COMMAND` gets these variables too, so `LD_PRELOAD`, for example, is not allowed."""
ADVICE = (
    "The site was not changed. Check whether the project or one of its packages overrides "
    "'raftctl systemd'. To customize a unit, use 'systemctl edit' on each machine instead."
)


def read_generated(path: Path, owner_id: int) -> str:
    """Return the contents of a file, provided that it is a regular file of the given user.

    Root would otherwise follow a link, and copy a secret into a file that the user can read.
    """
    # Without O_NONBLOCK, opening a named pipe would wait for a writer.
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    with suppress(OSError), os.fdopen(os.open(path, flags), "rb") as file:
        status = os.fstat(file.fileno())
        if stat.S_ISREG(status.st_mode) and status.st_uid == owner_id:
            return file.read().decode(errors="surrogateescape")
    raise StepFailed(
        f"The generated file {path.name} is not a regular file of the site's user. {ADVICE}"
    )


def validate(site: Site, units: Mapping[str, str]) -> None:
    """Raise `StepFailed` unless all units, which are given by name, are safe to install."""
    for unit, text in units.items():
        if not _belongs_to_site(site, unit, text):
            raise StepFailed(f"The generated unit {unit!r} does not belong to the site. {ADVICE}")
        lines = text.split("\n")
        _check_lines(unit, lines, _value_patterns(site, unit, units))
        if not _runs_as_site_user(site, unit, lines, units):
            raise StepFailed(
                f"The generated unit {unit} would not run as the user {site.name}. {ADVICE}"
            )


def _belongs_to_site(site: Site, unit: str, text: str) -> bool:
    if unit in site.units:
        return True
    pattern = rf"{re.escape(site.name)}-(backup|job|process)-[a-z0-9_-]+\.(service|timer)"
    return bool(re.fullmatch(pattern, unit)) and text.startswith(ownership_line(site.name, unit))


def _runs_as_site_user(site: Site, unit: str, lines: list[str], units: Collection[str]) -> bool:
    if unit.endswith(".service"):
        return f"User={site.name}" in lines
    # By default, a timer or a socket starts the service of the same name.
    return f"{Path(unit).stem}.service" in units


def _check_lines(unit: str, lines: list[str], patterns: dict[str, dict[str, str]]) -> None:
    section: dict[str, str] = {}
    for line in lines:
        if line in patterns:
            section = patterns[line]
        elif not _is_allowed(line, section):
            raise StepFailed(
                f"The generated unit {unit} has the line {line!r}, which is not allowed. {ADVICE}"
            )


def _is_allowed(line: str, section: dict[str, str]) -> bool:
    # systemd also ends a line at a carriage return or a NUL, and joins lines after a backslash.
    if not line.isprintable() or line.rstrip().endswith("\\"):
        return False
    if not line or line.startswith("#"):
        return True
    directive, _, value = line.partition("=")
    return directive in section and bool(re.fullmatch(section[directive], value))


def _value_patterns(site: Site, unit: str, units: Collection[str]) -> dict[str, dict[str, str]]:
    """Return a regular expression for each allowed directive of each allowed section."""
    dependency = "|".join(map(re.escape, ["network-online.target", *units]))
    dependencies = f"(?:{dependency})(?: (?:{dependency}))*"
    restricted = {
        "[Unit]": dict.fromkeys(["BindsTo", "Requires", "Wants"], dependencies),
        "[Service]": _service_patterns(site, unit),
        "[Socket]": {
            "ListenStream": re.escape(str(site.web_socket)),
            "Service": dependency,
            "SocketUser": re.escape(site.name),
        },
        "[Timer]": {},
        "[Install]": {"WantedBy": r"(multi-user|timers)\.target"},
    }
    return {
        section: dict.fromkeys(HARMLESS_DIRECTIVES[section].split(), ".*") | restricted[section]
        for section in ("[Unit]", SECTIONS[Path(unit).suffix], "[Install]")
    }


def _service_patterns(site: Site, unit: str) -> dict[str, str]:
    patterns = {"User": re.escape(site.name)}
    # systemd gives a runtime or state directory to the user, even if it exists.
    if unit in {site.proxy_unit, site.web_unit}:
        patterns["RuntimeDirectory"] = re.escape(Path(unit).stem)
    if unit == site.proxy_unit:
        patterns |= dict.fromkeys(COMMAND_DIRECTIVES, f"{COMMAND}|{re.escape(PROXY_ROOT_COMMAND)}")
        patterns["StateDirectory"] = re.escape(site.proxy_state.name)
        patterns["AmbientCapabilities"] = "CAP_NET_BIND_SERVICE"
        patterns["Environment"] = f"{PROXY_VARIABLE}(?: {PROXY_VARIABLE})*"
    else:
        patterns |= dict.fromkeys(COMMAND_DIRECTIVES, COMMAND)
        patterns["Environment"] = ".*"
        patterns["EnvironmentFile"] = re.escape(str(site.env_file))
        patterns["Sockets"] = re.escape(site.socket_unit)
    return patterns
