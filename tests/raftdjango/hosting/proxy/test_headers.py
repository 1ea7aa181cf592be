"""Forwarded headers are trusted only from the load balancer and from the peers."""

import pytest

pytestmark = pytest.mark.needs("caddy")

CLIENT = "127.0.0.9"
FORWARDED = {
    "Forwarded": "for=198.51.100.1",
    "X-Forwarded-For": "{env.HOME}, 198.51.100.1",
    "X-Forwarded-Host": "other.test",
    "X-Forwarded-Port": "443",
    "X-Forwarded-Proto": "https",
    "X-Real-Ip": "198.51.100.1",
    "X-Scheme": "secure",
}
NEVER_TRUSTED = {"X-Raftdjango-Remote": "198.51.100.2", "X_Scheme": "secure", "SCRIPT_NAME": "/x"}
OWN = {"X-Forwarded-For": CLIENT, "X-Forwarded-Host": "shop.test", "X-Forwarded-Proto": "http"}


def received(machine, headers):
    seen = machine.echo(headers=headers | NEVER_TRUSTED, source=CLIENT, name="shop.test")
    assert seen["X-Raftdjango-Remote"] == CLIENT
    assert not [name for name in seen if "_" in name]
    return {name: seen[name] for name in FORWARDED if name in seen}


@pytest.mark.parametrize(
    ("balancer", "expected"),
    [(["127.0.0.8/30"], FORWARDED), (["127.0.0.1/32"], OWN), ([], OWN)],
)
def test_headers_are_the_same_on_this_machine_and_on_a_peer(start, balancer, expected):
    n1, n2 = start(2, balancer=balancer, ssl_header=("X-Scheme", "secure"))
    for machine in (n1, n2):
        assert received(n1, FORWARDED) == expected
        assert received(n1, {}) == OWN
        assert received(n1, {"Connection": ", ".join(["X-Raftdjango-Remote", *OWN])}) == OWN
        assert len(machine.paths) == 3
        n1.switching.touch()


def test_an_offer_to_upgrade_to_http2_does_not_reach_the_web_server(start):
    (n1,) = start(1)
    headers = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AA"}
    seen = n1.echo(body="order", headers=headers)
    assert seen["body"] == "order"
    assert "Upgrade" not in seen


def test_the_scheme_does_not_contradict_the_balancer(start):
    (n1,) = start(1, balancer=[CLIENT])
    assert received(n1, {"X-Forwarded-Ssl": "on"})["X-Forwarded-Proto"] == "https"
