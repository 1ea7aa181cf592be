"""A dry run, before anything is installed."""

from __future__ import annotations

from tests.system.hosts.deployment import Site
from tests.system.hosts.host import NAS, Host


def installed_files(host: Host) -> list[str]:
    """List the files that a deploy could change, apart from the data of a running site."""
    directories = "/etc /opt /srv /usr/local /var/lib/dpkg"
    skipped = "-path /srv/mysite/data -prune -o -name __pycache__ -prune"
    return sorted(host.run(f"find {directories} {skipped} -o -printf '%p %s %C@\\n'").splitlines())


def test_dry_run_changes_nothing_on_empty_machines(project: Site) -> None:
    for host in project.hosts:
        assert host.run("command -v python3", check=False) == ""
    before = [installed_files(host) for host in project.hosts]

    result = project.checkout.deploy("--dry-run")

    assert result.status == 0, result.output
    assert [installed_files(host) for host in project.hosts] == before
    assert list(NAS.iterdir()) == []
    for host in project.hosts:
        assert host.name in result.output
