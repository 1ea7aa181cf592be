import pytest

from raftdjango.hosting.deploy.config import check_data_paths, read_config
from raftdjango.ops.errors import OperationAborted

NODES = {"n1": "https://one.invalid:7001", "n2": "https://two.invalid:7001"}


@pytest.fixture
def configure(settings):
    settings.MIDDLEWARE = ["raftdjango.middleware.HealthCheckMiddleware"]

    def configure(nodes=NODES, **values):
        settings.RAFTDJANGO = {"NODES": nodes, "DEPLOY": {"NAME": "shop", **values}}
        return read_config()

    return configure


def test_ssh_destinations(configure):
    config = configure(SSH_USER="admin", SSH={"n2": "root@outside.invalid:2222"})
    assert config.ssh_destination("n1") == "admin@one.invalid"
    assert config.ssh_destination("n2") == "root@outside.invalid:2222"


def test_page_check_looks_like_a_visitor(configure, settings):
    settings.ALLOWED_HOSTS = ["*", ".example.com"]
    settings.SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
    headers = configure().site("n1").check_headers
    assert headers == {"Host": "example.com", "X-FORWARDED-PROTO": "https"}


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"NAME": "../shop"}, "valid user name"),
        ({"NAME": "shop\n"}, "valid user name"),
        ({"PORT": 80}, "port number"),
        ({"PORT": 7002, "BALANCER": []}, "port 7002 for two purposes"),
        ({"LEGACY": True}, r"Convert the site with raftdjango 0\.9 first.*changelog"),
        ({"PROXY_PORT": 7001}, "port 7001 for two purposes"),
        ({"WEB": "daphne", "DOMAINS": ["shop.invalid"]}, "Remove WEB"),
        ({"WEB": "daphne", "BALANCER": []}, "Remove WEB"),
        ({"DRAIN_S": True}, "whole number"),
        ({"PACKAGES": ["--purge"]}, "package names"),
        ({"PACKAGES": ["systemd-"]}, "package names"),
        ({"BUILD": "make"}, "a list such as"),
        ({"BUILD": ["make 'css"]}, "unclosed quote"),
        ({"BUILD": ["make && make css"]}, "sh -c"),
        ({"BUILD": ["python manage.py migrate"]}, "applies the migrations itself"),
        ({"INCLUDE": "static"}, "list of strings"),
        ({"CHECK_PATH": "/café"}, "percent-encoded"),
        ({"MIGRATE": ["unknown"]}, "aliases"),
        ({"DRAIN": 5}, "Did you mean DRAIN_S"),
        ({"SSH": {"n3": "three.invalid"}}, "n3, which is not in NODES"),
        ({"nodes": {}}, "must list the machines"),
        ({"nodes": NODES | {"n3": "http://127.0.0.1:7001"}}, "loopback"),
    ],
)
def test_invalid_settings(configure, values, message):
    with pytest.raises(OperationAborted, match=message):
        configure(**values)


@pytest.mark.parametrize("values", [{}, {"LEGACY": False}], ids=["new", "converted"])
def test_site_gets_the_proxy_unless_it_has_its_own_server(configure, values):
    assert configure(**values).has_proxy
    assert not configure(WEB="daphne", **values).has_proxy


def test_health_url_is_required(configure, settings):
    settings.MIDDLEWARE = []
    with pytest.raises(OperationAborted, match="HealthCheckMiddleware"):
        configure()


def test_data_must_be_outside_the_checkout(tmp_path):
    check_data_paths("shop", tmp_path / "checkout")
    with pytest.raises(OperationAborted, match="/srv/shop/data"):
        check_data_paths("shop", tmp_path.parents[-1])
