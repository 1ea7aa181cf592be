"""Replace the cluster's secret, and with it the nodes' certificates."""

from __future__ import annotations

import ssl
from contextlib import closing

from raftdjango.formats.wire.authority import node_key_pair
from tests.system.hosts.clients import Clients
from tests.system.hosts.deployment import environment
from tests.system.hosts.procedures import ManualSite, printed


def test_secret_is_rotated_without_a_failed_request(site: ManualSite) -> None:
    section = "guides/security#Rotate the secret"
    old_secret = environment(site.hosts[0])["RAFTDJANGO_SECRET"]
    site.checkout.append("mysite/production.py", printed(section, "SECRET_FALLBACKS"))
    site.checkout.commit("Accept a second secret")

    with closing(Clients(site.addresses(site.hosts))) as clients:
        site.type(None, printed(section, "raftdjango deploy"))
        clients.assert_no_failures()

    saved_secrets = (site.lab.laptop.home / "mysite.env").read_text()
    for host in site.hosts:
        variables = environment(host)
        assert old_secret not in variables.values()
        assert variables["RAFTDJANGO_SECRET"] in saved_secrets
        certificate = node_key_pair(variables["RAFTDJANGO_SECRET"], host.address).certificate
        for port in (7001, 7002):
            assert ssl.get_server_certificate((host.address, port)) == certificate
