"""A deploy rejects settings that would change the path of live data."""

from __future__ import annotations

import pytest

from tests.system.hosts.deployment import Site, invocations


@pytest.mark.parametrize(
    ("arguments", "messages"),
    [
        ('name="shop"', ["belongs to the site 'mysite'"]),
        ('name="mysite", data_dir="/srv/shop"', ["['NAME']", "DATA_DIR", "MEDIA_ROOT"]),
    ],
    ids=["name", "data_dir"],
)
def test_new_path_of_live_data_stops_the_deploy(
    site: Site, arguments: str, messages: list[str]
) -> None:
    before = [invocations(host) for host in site.hosts]
    site.checkout.replace("mysite/production.py", 'name="mysite"', arguments)

    result = site.checkout.deploy()

    assert result.status == 1, result.output
    for message in messages:
        assert message in result.output
    assert [invocations(host) for host in site.hosts] == before
    assert not any(host.path("/srv/shop").exists() for host in site.hosts)
    site.checkout.run("git restore .")
