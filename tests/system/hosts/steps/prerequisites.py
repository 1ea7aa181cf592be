"""Mistakes that must stop the first deploy before it orders a certificate."""

from __future__ import annotations

import re

from tests.system.hosts import network
from tests.system.hosts.clients import new_session
from tests.system.hosts.deployment import DnsSite
from tests.system.hosts.waiting import wait_until


def test_wrong_dns_record_stops_the_deploy(project: DnsSite) -> None:
    project.lab.name_server.set_records([network.ADDRESS])

    result = project.checkout.deploy("--env", "API_KEY")

    assert result.status == 1, result.output
    assert network.SITE_NAME in result.output
    assert network.ADDRESS in result.output
    assert project.lab.authority.orders() == 0
    project.publish_records()


def test_another_web_server_stops_the_deploy_and_keeps_running(project: DnsSite) -> None:
    host = project.hosts[1]
    # An empty host has no web server, but Debian always includes Perl.
    code = (
        "$server = IO::Socket::INET->new(LocalPort => 80, Listen => 5, ReuseAddr => 1);"
        "while ($client = $server->accept) {"
        r"  while (<$client>) { last unless /\S/ }"
        r'  print $client "HTTP/1.0 200 OK\r\n\r\nblog"; close $client'
        "}"
    )
    host.path("/run/blog.pl").write_text(code)
    host.run("systemd-run --unit=blog perl -MIO::Socket::INET /run/blog.pl")
    listener = wait_until(lambda: host.run("ss -Hltnp sport = :80"), "the other web server")

    result = project.checkout.deploy("--env", "API_KEY")

    assert result.status == 1, result.output
    assert re.search(rf"{host.name}\b.*\b80\b", result.output), result.output
    assert project.lab.authority.orders() == 0
    assert host.run("ss -Hltnp sport = :80") == listener
    with new_session() as session:
        assert session.get(f"http://{host.address}/").text == "blog"
    host.run("systemctl stop blog")
