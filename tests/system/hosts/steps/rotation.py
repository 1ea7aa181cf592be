"""Replace the cluster's secret and the nodes' certificates."""

from __future__ import annotations

import ssl
from contextlib import closing

from cryptography.hazmat.primitives.serialization import Encoding

from raftdjango.ops.certificates import issue_disposable
from tests.system.hosts.clients import Clients
from tests.system.hosts.deployment import environment, nothing_restarts
from tests.system.hosts.host import Host
from tests.system.hosts.procedures import ManualSite, printed
from tests.system.hosts.waiting import wait_until


def install_expiring_certificates(site: ManualSite) -> dict[str, str]:
    """Give each node a certificate that is in its last year, and return the certificates."""
    authority, issued = issue_disposable({host.name: host.address for host in site.hosts}, 100)
    for host in site.hosts:
        with host.path("/etc/mysite/tls/ca.crt").open("ab") as file:
            file.write(authority.public_bytes(Encoding.PEM))
    for host in site.hosts:
        certificate, key = issued[host.name]
        host.path("/etc/mysite/tls/node.key").write_text(key)
        host.path("/etc/mysite/tls/node.crt").write_text(certificate)
    return {name: certificate for name, (certificate, _) in issued.items()}


def test_deploy_renews_the_certificates_without_a_restart(site: ManualSite) -> None:
    def is_serving(host: Host, certificate: str) -> bool:
        return ssl.get_server_certificate((host.address, 7001)) in certificate

    expiring = install_expiring_certificates(site)
    wait_until(
        lambda: all(is_serving(host, expiring[host.name]) for host in site.hosts), "a reload"
    )

    with nothing_restarts(site):
        site.deploy()

    wait_until(
        lambda: not any(is_serving(host, expiring[host.name]) for host in site.hosts), "the renewal"
    )
    site.add_order()


def test_secret_is_rotated_without_a_failed_request(site: ManualSite) -> None:
    section = "guides/security#Rotate the secret"
    old_secret = environment(site.hosts[0])["RAFTDJANGO_SECRET"]
    old_certificates = {host: host.run("cat /etc/mysite/tls/node.crt") for host in site.hosts}
    old_authorities = site.hosts[0].run("cat /etc/mysite/tls/ca.crt")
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
        assert host.run("cat /etc/mysite/tls/node.crt") != old_certificates[host]
        authorities = host.run("cat /etc/mysite/tls/ca.crt")
        assert authorities.count("BEGIN CERTIFICATE") == 1
        assert authorities not in old_authorities
