import pytest

from raftdjango.web import visitors


@pytest.mark.parametrize(
    ("remote", "forwarded_for", "expected"),
    [
        ("203.0.113.7", "192.0.2.66", "203.0.113.7"),
        ("10.0.0.9", "192.0.2.66, 203.0.113.7", "203.0.113.7"),
        ("10.0.0.9", "10.0.0.1, 203.0.113.7,10.0.0.8", "203.0.113.7"),
        ("10.0.0.9", "10.0.0.8", "10.0.0.8"),
        ("10.0.0.9", "203.0.113.7:4711", "203.0.113.7"),
        ("::ffff:10.0.0.9", "[2001:DB8::1]:4711", "2001:db8::1"),
        ("fd00::1", "2001:db8::1:80", "2001:db8::1:80"),
        ("[fd00::1]", "fe80::1%<script>", "fe80::1"),
        ("10.0.0.9", "192.0.2.66, unknown", "10.0.0.9"),
        ("10.0.0.9", "[]", "10.0.0.9"),
        ("10.0.0.9", "", "10.0.0.9"),
        ("", "192.0.2.66", "127.0.0.1"),
    ],
)
def test_the_visitor_is_the_last_hop_that_is_not_a_balancer(
    settings, remote, forwarded_for, expected
):
    settings.RAFTDJANGO = {"DEPLOY": {"BALANCER": ["10.0.0.5/24", "fd00::1"]}}
    assert visitors.Balancers().visitor_address(remote, forwarded_for) == expected


def test_no_balancer_is_trusted_by_default():
    assert visitors.Balancers().visitor_address("127.0.0.1", "192.0.2.66") == "127.0.0.1"


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("shop.test", ("shop.test", 443)),
        ("[fd00::1]:8000", ("[fd00::1]", 8000)),
        ("not a host", ("localhost", 443)),
        pytest.param("shop.test:" + "9" * 5000, ("shop.test", 443), id="huge port"),
    ],
)
def test_the_servers_address_comes_from_the_host_header(host, expected):
    assert visitors.server_address(host, is_secure=True) == expected


@pytest.mark.parametrize("visitor", ["203.0.113.7", "192.0.2.2", "10.0.0.9"])
def test_a_cdn_is_trusted_for_one_address(settings, visitor):
    settings.RAFTDJANGO = {"DEPLOY": {"BALANCER": ["10.0.0.9"], "CDN": ["192.0.2.0/24"]}}
    find = visitors.Balancers().visitor_address
    assert find("192.0.2.1", f"198.51.100.1, {visitor}") == visitor
    assert find("10.0.0.9", f"198.51.100.1, {visitor}, 192.0.2.1") == visitor
