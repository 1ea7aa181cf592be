"""Find a release that the machines have retained, in order to deploy it again."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import old_versions
from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import proxy_config, releases, visitors
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Build, Installation

PREVIOUS = "previous"
_CHECKOUT_ADVICE = "Revert your changes in Git instead, and deploy the result."


def find_builds(machines: Sequence[Machine], name: str, config: Config) -> dict[str, Build]:
    """Return each machine's build of the release with the given id, or of the previous release."""
    release_id = _previous_release(machines) if name == PREVIOUS else name
    if not releases.RELEASE_ID_PATTERN.fullmatch(release_id):
        raise UsageError(f"{name!r} is not the id of a release. {_list_advice()}")

    def find(machine: Machine) -> Build:
        build = machine.call(releases.find_build, release_id)
        if build is None:
            raise OperationAborted(f"Release {release_id} is not retained. {_CHECKOUT_ADVICE}")
        version = machine.call(releases.version_of, release_id)
        if old_versions.is_too_old(version):
            raise OperationAborted(
                f"{old_versions.describe_release(release_id, version)} {_CHECKOUT_ADVICE} Don't "
                "revert the upgrade of raftdjango."
            )
        if releases.is_legacy(build):
            raise OperationAborted(
                f"Release {release_id} was built before the site was converted from the hosting of "
                f"raftdjango 0.5. {_CHECKOUT_ADVICE} Don't revert the conversion."
            )
        # If a failed rollback has recorded faulty variables, this rollback may correct them.
        if "earlier_environments" not in build:
            _check_same_setup(build, config, machine)
        return build

    return on_each(machines, find)


def check_staged(machines: Sequence[Machine], release_id: str, config: Config) -> None:
    """Check the release again, now that it has the variables with which it will run."""
    builds = find_builds(machines, release_id, config)
    on_each(machines, lambda machine: _check_same_setup(builds[machine.node], config, machine))


def _previous_release(machines: Sequence[Machine]) -> str:
    def earlier_releases(machine: Machine) -> list[str]:
        history = machine.call(releases.history)
        # A release that never served is not in the history, so there is no entry to skip for it.
        return history if machine.call(visitors.is_closed_by_deploy) else history[1:]

    histories = on_each(machines, earlier_releases).values()
    if not all(histories):
        raise OperationAborted(f"Some machines have no previous release. {_list_advice()}")
    candidates = {history[0] for history in histories}
    if len(candidates) > 1:
        raise OperationAborted(f"The machines have different previous releases. {_list_advice()}")
    return candidates.pop()


def _check_same_setup(build: Build, config: Config, machine: Machine) -> None:
    """Reject a release for which the deploy's checks, made with today's settings, do not hold."""
    if not (has_machines(build, config) and has_services(build, config, machine)):
        raise OperationAborted(
            f"Release {build['release']['id']} has other machines, ports, domains or databases "
            f"than your settings. {_CHECKOUT_ADVICE}"
        )


def has_machines(installation: Installation, config: Config) -> bool:
    """Return whether a release has the same addresses in `NODES` as today's settings."""
    urls = {url.rstrip("/") for url in config.nodes.values()}
    return set(installation["layout"]["nodes"]) == urls


def has_services(build: Build, config: Config, machine: Machine) -> bool:
    """Return whether a release has the ports, domains and databases of today's settings."""
    proxy_text = build["files"].get(str(machine.site.proxy_file))
    return (
        proxy_config.ports(proxy_text) == (config.ports if config.has_proxy else {})
        and set(proxy_config.domains(proxy_text)) == set(config.domains)
        and build["layout"]["databases"].keys() >= set(config.migrate)
    )


def _list_advice() -> str:
    return f"Run '{COMPUTER.command('releases')}', and name the release that you want."
