"""Run the installed release's management commands for `raftsite`."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

from .system import try_run

if TYPE_CHECKING:
    from .site import Site


class Result(TypedDict):
    status: int
    stdout: str
    stderr: str


def manage(site: Site, arguments: list[str]) -> Result:
    """Run a management command without any input."""
    result = try_run([site.manage_script, *arguments], user=site.name)
    return {"status": result.returncode, "stdout": result.stdout, "stderr": result.stderr}
