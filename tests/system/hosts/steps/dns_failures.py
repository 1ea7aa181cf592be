"""Dead machines that are still in DNS, on a site without a load balancer."""

from __future__ import annotations

import asyncio

from cryptography import x509

from tests.system.hosts import browser, network
from tests.system.hosts.deployment import PROXY, DnsSite, served_certificate
from tests.system.hosts.host import Host
from tests.system.hosts.waiting import wait_until

RENEWAL_TIMEOUT_S = 600
"""Caddy retries a failed renewal after one minute, and then at growing intervals."""


def age_certificate(site: DnsSite, host: Host, days_left: int) -> x509.Certificate:
    """Backdate the machine's certificate, and reload Caddy so that it checks the dates now."""
    (path,) = host.path("/var/lib/mysite-proxy/certificates").glob("**/*.crt")
    path.write_bytes(site.lab.authority.backdate(path.read_bytes(), days_left))
    aged = x509.load_pem_x509_certificate(path.read_bytes())
    # A reload closes idle connections, which a client may be about to reuse.
    site.route_to([other for other in site.others(host) if other.is_on])
    host.run(f"systemctl reload {PROXY}")
    site.route_to([other for other in site.hosts if other.is_on])
    return aged


def power_on(site: DnsSite, host: Host) -> None:
    host.power_on()
    host.wait_until_booted()
    site.publish_records()


def test_browser_moves_to_another_machine(site: DnsSite, record_property) -> None:
    dead = site.others(site.leader())[0]
    site.route_to(site.others(dead))
    # This is the worst case: every DNS answer starts with the dead machine.
    site.lab.name_server.set_records(site.addresses([dead, *site.others(dead)]), rotate=False)

    with site.clients.tolerating_failures():
        results = asyncio.run(browser.visit_during_power_off(site.lab, dead))

    power_on(site, dead)
    site.wait_until_healthy()
    for visitor, visits in results.items():
        record_property(visitor, ", ".join(map(str, visits)))
    # Chromium does not notice that an active connection is dead until the visitor clicks again.
    assert results["active connection"].pop(0).error in (None, browser.STILL_LOADING)
    assert [visit for visits in results.values() for visit in visits if visit.error] == []


def test_renewal_is_retried_while_a_machine_is_dead(site: DnsSite) -> None:
    dead, peer, renewing = site.hosts
    authority = site.lab.authority
    failed_orders = authority.failed_orders()
    site.power_off(dead)
    # The authority tries only the first address of an answer. Real DNS servers vary the order, so
    # some attempts fail and others succeed. This test chooses one order of each kind.
    site.lab.name_server.set_records(site.addresses([dead, peer, renewing]), rotate=False)

    aged = age_certificate(site, renewing, days_left=29)

    wait_until(lambda: authority.failed_orders() > failed_orders, "a failed validation")
    assert served_certificate(renewing) == aged

    site.lab.name_server.set_records(site.addresses([peer, dead, renewing]), rotate=False)

    wait_until(lambda: served_certificate(renewing) != aged, "the renewal", RENEWAL_TIMEOUT_S)
    assert served_certificate(renewing).not_valid_after_utc > aged.not_valid_after_utc
    power_on(site, dead)
    site.wait_until_healthy()


def test_only_a_replaced_machine_gets_a_new_certificate(site: DnsSite) -> None:
    lost = site.hosts[0]
    before = {host: served_certificate(host) for host in site.hosts}
    orders = site.lab.authority.orders()
    site.power_off(lost)
    lost.wipe()
    power_on(site, lost)
    site.checkout.run(f"ssh-keygen -R {lost.address}")

    site.deploy()

    assert [host for host in site.hosts if served_certificate(host) != before[host]] == [lost]
    assert site.lab.authority.orders() == orders + 1


def test_certificate_that_is_not_renewed_causes_an_alert(site: DnsSite) -> None:
    host = site.others(site.leader())[0]
    mail_server = site.lab.mail_server
    earlier = len(mail_server.alerts())

    def was_reported() -> bool:
        texts = [
            email.get_body(["plain"]).get_content() for email in mail_server.alerts()[earlier:]
        ]
        return any(f"on {host.name} should have been renewed" in text for text in texts)

    site.lab.name_server.set_records([network.ADDRESS])
    aged = age_certificate(site, host, days_left=5)

    wait_until(was_reported, "the alert")

    # Follow the alert's advice.
    site.publish_records()
    site.route_to(site.others(host))
    host.run(f"systemctl restart {PROXY}")
    wait_until(lambda: served_certificate(host) != aged, "the renewal", RENEWAL_TIMEOUT_S)
    site.wait_until_healthy()
