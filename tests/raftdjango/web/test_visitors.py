import pytest

from raftdjango.web import visitors
from tests.raftdjango.settings.projects import in_production, project

VISITOR = "203.0.113.7"
FORGED = "192.0.2.66"
PLATFORM_VARIABLES = {
    "Render": {"RENDER_SERVICE_TYPE": "web"},
    "Render, private service": {"RENDER_SERVICE_TYPE": "pserv"},
    "Railway": {"RAILWAY_REPLICA_ID": "1"},
    "Fly": {"FLY_MACHINE_ID": "1"},
    "other": {},
}
CLOUDFLARE = "172.70.247.28"
FLY_APP = "198.51.100.9"


def find(remote, forwarded_for, other_headers=None):
    headers = {"x-forwarded-for": forwarded_for, **(other_headers or {})}
    return visitors.Balancers().visitor_address(remote, lambda name: headers.get(name, ""))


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
    assert find(remote, forwarded_for) == expected


def test_no_balancer_is_trusted_by_default():
    assert find("127.0.0.1", "192.0.2.66") == "127.0.0.1"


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
    assert find("192.0.2.1", f"198.51.100.1, {visitor}") == visitor
    assert find("10.0.0.9", f"198.51.100.1, {visitor}, 192.0.2.1") == visitor


@pytest.fixture
def run_on(settings, monkeypatch):
    def run_on(platform, **arguments):
        for name, value in PLATFORM_VARIABLES[platform].items():
            monkeypatch.setenv(name, value)
        values = in_production(project(), **{"container": True, "machines": None} | arguments)
        settings.RAFTDJANGO = {"DEPLOY": values["RAFTDJANGO"]["DEPLOY"]}

    return run_on


@pytest.mark.parametrize(
    ("platform", "remote", "forwarded_for", "overwritten"),
    [
        ("Render", "10.21.157.68", f"{FORGED},{VISITOR}, {CLOUDFLARE}, 10.19.6.53", None),
        ("Render", "10.21.157.68", f"{FORGED}, {VISITOR}, {CLOUDFLARE}", None),
        ("Railway", "100.64.0.15", f"{VISITOR}, 152.233.33.161", "x-real-ip"),
        ("Railway", "10.140.0.3", f"{VISITOR}, 152.233.33.161", "x-real-ip"),
        ("Railway", "2001:db8::5", f"{VISITOR}, 152.233.33.161", "x-real-ip"),
        ("Fly", "172.16.3.2", f"{FORGED}, {VISITOR}, {FLY_APP}", "fly-client-ip"),
        ("Fly", "10.0.3.2", f"{FORGED}, {VISITOR}, {FLY_APP}", "fly-client-ip"),
        # These requests have bypassed the platform's proxy, for example through a tunnel.
        ("Fly", "fdaa::3", f"{FORGED}, {VISITOR}", None),
        ("other", "100.64.0.15", f"{FORGED}, {VISITOR}", None),
        ("other", "172.16.3.2", f"{FORGED}, {VISITOR}", None),
        *((platform, VISITOR, FORGED, None) for platform in ("Render", "other")),
    ],
)
def test_a_visitor_cannot_choose_an_address_on_any_platform(
    run_on, platform, remote, forwarded_for, overwritten
):
    run_on(platform)
    names = ["x-real-ip", "fly-client-ip", "cf-connecting-ip", "true-client-ip"]
    headers = {name: VISITOR if name == overwritten else FORGED for name in names}
    assert find(remote, forwarded_for, headers) == VISITOR


@pytest.mark.parametrize(
    ("platform", "forwarded_for"),
    [
        ("Render", f"{FORGED}, {CLOUDFLARE}, 172.71.95.118"),
        ("Render, private service", f"{FORGED}, {CLOUDFLARE}"),
        ("other", f"{FORGED}, {CLOUDFLARE}"),
    ],
)
def test_another_customer_of_cloudflare_cannot_choose_an_address(run_on, platform, forwarded_for):
    run_on(platform)
    assert find("10.0.0.9", forwarded_for) == CLOUDFLARE


@pytest.mark.parametrize("value", ["", "unknown", f"{FORGED},{VISITOR}"])
def test_a_header_without_exactly_one_address_is_ignored(run_on, value):
    run_on("Railway")
    assert find("100.64.0.15", VISITOR, {"x-real-ip": value}) == VISITOR


def test_a_site_on_fly_keeps_its_own_balancer_and_cdn(run_on):
    run_on("Fly", balancer=["172.16.0.0/12", FLY_APP], cdn="cloudflare")
    forwarded_for = f"{FORGED}, {VISITOR}, {CLOUDFLARE}, {FLY_APP}"
    assert find("172.16.3.2", forwarded_for, {"fly-client-ip": CLOUDFLARE}) == VISITOR


@pytest.mark.parametrize("visitor", ["10.8.0.2", "100.100.1.2", "192.168.1.5", "fd7a::2"])
@pytest.mark.parametrize("arguments", [{}, {"cdn": "cloudflare"}, {"balancer": "172.17.0.1"}])
def test_a_visitor_on_a_private_network_cannot_choose_an_address(run_on, arguments, visitor):
    run_on("other", **arguments)
    assert find("172.17.0.1", f"{FORGED}, {visitor}") == visitor


def test_a_container_behind_a_cdn_needs_no_balancer(run_on):
    run_on("other", cdn="cloudflare")
    assert find("172.17.0.1", f"{FORGED}, {VISITOR}, {CLOUDFLARE}") == VISITOR


def test_a_container_without_https_may_have_no_proxy(run_on):
    run_on("other", https=False)
    assert find("192.168.1.5", FORGED) == "192.168.1.5"


def test_a_site_on_servers_ignores_the_platforms_variables(run_on):
    run_on("Railway", container=False, machines={"n1": "10.0.0.1"}, balancer="100.64.0.15")
    assert find("100.64.0.15", VISITOR, {"x-real-ip": FORGED}) == VISITOR
