"""Choose the Caddy that runs a release's proxy on this machine.

Every release is built for /usr/bin/caddy, with the precautions that version 2.6 needs. If the site
asks for a current Caddy, the release's record is then changed to use the first of these that works:

1. /usr/bin/caddy, if it is current or if the operator has installed it.
2. The download.
3. The earlier download that the installed proxy uses.
4. /usr/bin/caddy, with the precautions.

The choice is part of the release's files, so a rollback restores it. Machines may make different
choices, because no proxy assumes anything about its peers (see `proxy_config.for_current_caddy()`).
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from . import caddy_download, caddy_package, proxy, proxy_config, releases, services
from .site import UNIT_DIRECTORY
from .system import StepFailed, try_run

if TYPE_CHECKING:
    from pathlib import Path

    from .caddy_download import Source
    from .records import Release
    from .services import Files
    from .site import Site

OLDEST_CURRENT = (2, 11)
DIRECTIVES = """\
# A handover moves connections between sockets, so none of the sockets may use Multipath TCP.
Environment=GODEBUG=multipathtcp=0
# If memory runs out, the proxy can still pass visitors to another machine.
OOMScoreAdjust=-500
"""
"""These are added only for a current Caddy, because any change to the unit restarts the proxy."""


def choose(site: Site, release: Release, source: Source) -> str | None:
    """Make a complete release use a current Caddy. Return a warning if that is not possible."""
    if _is_current(site, caddy_package.PROGRAM):
        _use(site, release, caddy_package.PROGRAM)
        return None
    if caddy_package.is_installed_by_hand() or caddy_package.PROGRAM.is_symlink():
        return (
            f"The proxy keeps your own {caddy_package.PROGRAM}, which is older than 2.11. Upgrade "
            "that program to get HTTP/2 and unbuffered downloads."
        )
    try:
        _use(site, release, caddy_download.provide(site, source, release["environment"]))
    except (StepFailed, OSError) as error:
        return (
            f"Caddy could not be installed: {error}\n{_fall_back(site, release)} The next deploy "
            "will try again. To use a mirror, set DEPLOY['CADDY']."
        )
    return None


def _fall_back(site: Site, release: Release) -> str:
    with suppress(StepFailed, OSError):
        _use(site, release, proxy.program_in(services.installed_unit(site.proxy_unit)))
        return "The proxy keeps the Caddy that an earlier deploy installed."
    return "The proxy uses the distribution's Caddy, without HTTP/2 and with buffered downloads."


def _is_current(site: Site, program: Path) -> bool:
    match = re.match(r"v?(\d+)\.(\d+)", try_run([program, "version"], user=site.name).stdout)
    return match is not None and (int(match[1]), int(match[2])) >= OLDEST_CURRENT


def _use(site: Site, release: Release, program: Path) -> None:
    """Record the program in the release, or raise `StepFailed` if it cannot run the proxy."""
    if not _is_current(site, program):
        raise StepFailed(f"{program} is not Caddy 2.11 or newer.")
    build = releases.find_build(site, release["id"])
    assert build is not None
    files = build["files"]
    build["files"] = _with_program(site, files, program)
    if build["files"] == files:
        return
    proxy.validate(site, build["files"])
    if program.is_relative_to(site.toolchain):
        build["tools"].append(program.parent.name)
    releases.write_record(site, release["id"], build)


def with_earlier_choice(site: Site, files: Files, earlier_files: Files) -> Files:
    """Return regenerated files of a release with the Caddy that was chosen for that release."""
    unit = services.unit_in(earlier_files, site.proxy_unit)
    if proxy_config.is_for_current_caddy(earlier_files.get(str(site.proxy_file))):
        return _with_program(site, files, proxy.program_in(unit))
    return files


def _with_program(site: Site, files: Files, program: Path) -> Files:
    unit = services.unit_in(files, site.proxy_unit)
    unit = unit.replace(f"={proxy.program_in(unit)} ", f"={program} ")
    if DIRECTIVES not in unit:
        unit = unit.replace("[Service]\n", f"[Service]\n{DIRECTIVES}", 1)
    return files | {
        str(UNIT_DIRECTORY / site.proxy_unit): unit,
        str(site.proxy_file): proxy_config.for_current_caddy(files[str(site.proxy_file)]),
    }
