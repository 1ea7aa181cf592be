"""Build and check a release on every machine, while the previous release keeps running."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, cast

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import (
    apt,
    building,
    caddy_choice,
    caddy_package,
    needrestart,
    provisioning,
    reconfiguring,
    releases,
)
from raftdjango.hosting.deploy.remote.virtualenvs import parse_versions
from raftdjango.hosting.deploy.tested_versions import preferred_versions

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.caddy_download import Source
    from raftdjango.hosting.deploy.remote.records import Build, Installation, Release
    from raftdjango.hosting.deploy.remote.site import Site
    from raftdjango.hosting.deploy.remote.survey import MachineState

CHUNK_BYTES = 1024 * 1024


def provision(machine: Machine, state: MachineState, user_id: int, config: Config) -> None:
    """Install the packages, create the user and configure needrestart, if that is still to do."""
    if config.has_proxy and caddy_package.PACKAGE in state["missing_packages"]:
        machine.call(caddy_package.mask_service)
    if state["missing_packages"]:
        machine.call(apt.install_packages, state["missing_packages"])
    if state["user_id"] is None:
        machine.call(provisioning.create_user, user_id)
    machine.call(needrestart.exempt_background_work)


def install(
    machines: Sequence[Machine],
    release_by_node: Mapping[str, Release],
    archive: Path,
    packages: str = "",
) -> dict[str, Installation]:
    """Install the release's code and requirements on the machines that don't have them.

    `packages` has the versions to install, if those are known already.
    """
    done = _find_installations(machines, release_by_node)
    pending = [machine for machine in machines if machine.node not in done]
    if not pending:
        return done

    def unpack(machine: Machine) -> str:
        _upload(machine, archive)
        machine.call(building.unpack, release_by_node[machine.node])
        return machine.call(building.current_packages)

    def resolve(machine: Machine) -> str:
        release = release_by_node[machine.node]
        return machine.call(
            building.resolve, release, preferred_versions(release, earlier_packages)
        )

    def install_on(machine: Machine) -> Installation:
        return machine.call(building.install, release_by_node[machine.node], packages)

    first = pending[0]
    earlier_packages = next(filter(None, on_each(pending, unpack).values()), "")
    # One machine resolves the requirements, and all machines install exactly those versions,
    # because nodes with different versions of Django could execute different SQL.
    if done:
        packages = next(iter(done.values()))["packages"]
    elif not packages:
        packages = on_each([first], resolve)[first.node]
    done.update(on_each(pending, install_on))
    versions = parse_versions(done[first.node]["packages"])
    if changes := _differences(versions, parse_versions(earlier_packages)):
        first.say(f"These versions differ from the previous release: {changes}.")
    tested_versions = release_by_node[first.node]["dependencies"]["tested_versions"]
    if changes := _differences(versions, tested_versions):
        first.say(f"These versions differ from those on your computer: {changes}.")
    return done


def has_other_variables(build: Build, release: Release) -> bool:
    """Return whether a complete release must get other variables before it is deployed."""
    return build["release"]["environment"] != release["environment"]


def _find_installations(
    machines: Sequence[Machine], release_by_node: Mapping[str, Release]
) -> dict[str, Installation]:
    builds = _find_builds(machines, release_by_node)

    def update_layout(machine: Machine) -> Installation:
        build = builds[machine.node]
        release = release_by_node[machine.node]
        if has_other_variables(build, release):
            build["layout"] = machine.call(building.layout_of, release)
        return build

    return on_each([machine for machine in machines if machine.node in builds], update_layout)


def _differences(versions: Mapping[str, str], others: Mapping[str, str]) -> str:
    return ", ".join(
        f"{name} {version} instead of {others[name]}"
        for name, version in versions.items()
        if others.get(name, version) != version
    )


def stage(
    machines: Sequence[Machine],
    release_by_node: Mapping[str, Release],
    installations: Mapping[str, Installation],
    states: Mapping[str, MachineState],
    unavailable: set[str],
    console: Console,
) -> None:
    """Make the installed release ready to start on all machines.

    The directories in `unavailable` are on storage that is down, and are not created.
    """

    def describe(machine: Machine) -> Build:
        node = machine.node
        return machine.call(
            building.describe,
            release_by_node[node],
            installations[node],
            unavailable=sorted(unavailable),
        )

    def on_pending(step: Callable[[Site, Release, Build], None]) -> None:
        on_each(
            pending, lambda item: item.call(step, release_by_node[item.node], builds[item.node])
        )

    def reconfigure(machine: Machine) -> Build:
        node = machine.node
        release = release_by_node[node]
        if not has_other_variables(builds[node], release):
            return builds[node]
        layout = installations[node]["layout"]
        return machine.call(reconfiguring.replace_variables, release, layout, sorted(unavailable))

    builds = _find_builds(machines, release_by_node)
    pending = [machine for machine in machines if machine.node not in builds]
    builds.update(on_each([item for item in machines if item not in pending], reconfigure))
    builds.update(on_each(pending, describe))
    _show_warnings(builds, console)
    on_pending(building.build)
    _run_checks(pending, release_by_node, states, console)
    on_pending(building.finish)


def _run_checks(
    machines: Sequence[Machine],
    release_by_node: Mapping[str, Release],
    states: Mapping[str, MachineState],
    console: Console,
) -> None:
    # The checks that depend on the machine have passed on those that are in service.
    chosen = [item for item in machines if not states[item.node]["release"]] or machines[:1]
    outputs = on_each(
        chosen, lambda item: item.call(building.run_checks, release_by_node[item.node])
    )
    for output in dict.fromkeys(outputs.values()):
        if "WARNINGS" in output:
            console.warn(output)


def _show_warnings(builds: Mapping[str, Build], console: Console) -> None:
    warnings = [warning for build in builds.values() for warning in build["warnings"]]
    for warning in dict.fromkeys(warnings):
        console.warn(warning)


def choose_caddy(
    machines: Sequence[Machine],
    release_by_node: Mapping[str, Release],
    config: Config,
    console: Console,
) -> None:
    """Give a staged release a current Caddy, unless the site uses the distribution's."""
    if not config.has_proxy or config.caddy == "system":
        return
    source = cast("Source", {} if isinstance(config.caddy, str) else config.caddy)
    warnings = on_each(
        machines, lambda item: item.call(caddy_choice.choose, release_by_node[item.node], source)
    )
    for warning in dict.fromkeys(filter(None, warnings.values())):
        nodes = [node for node in warnings if warnings[node] == warning]
        console.warn(f"{', '.join(nodes)}: {warning}")


def _find_builds(
    machines: Sequence[Machine], release_by_node: Mapping[str, Release]
) -> dict[str, Build]:
    def find_build(machine: Machine) -> Build | None:
        return machine.call(releases.find_build, release_by_node[machine.node]["id"])

    return {node: build for node, build in on_each(machines, find_build).items() if build}


def _upload(machine: Machine, archive: Path) -> None:
    machine.say("Uploading the code.")
    with archive.open("rb") as file:
        offset = 0
        while chunk := file.read(CHUNK_BYTES):
            machine.call(building.upload, offset, base64.b64encode(chunk).decode())
            offset += len(chunk)
