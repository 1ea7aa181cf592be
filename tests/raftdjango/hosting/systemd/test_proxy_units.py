"""`raftctl systemd` generates the proxy's files from the project's settings."""

import base64
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import CommandError

from raftdjango.formats.wire.authority import authority_certificates, node_key_pair
from raftdjango.formats.wire.certificate_names import to_der
from tests.raftdjango.hosting.systemd.units import as_systemd_reads, out, write
from tests.raftdjango.node.link.http.certificates import issue
from tests.support.needs import find
from tests.support.package_versions import pretend_installed

pytestmark = pytest.mark.extended

__all__ = ["out", "write"]

NODES = {"a": "https://127.0.0.1:7001", "b": "https://[::1]:7001", "c": "https://localhost:7001/"}


@pytest.fixture
def configure(write, settings, tmp_path):
    files = issue(tmp_path / "tls")
    pem = tmp_path / 'node "é".pem'
    pem.write_text(Path(files["cert_file"]).read_text() + Path(files["key_file"]).read_text())
    base = settings.RAFTDJANGO | {"NODES": NODES, "CERT_FILE": pem, "SECRET": "first secret"}

    def configure(deploy, *, names_balancer=True, **options):
        deploy = {"BALANCER": []} | deploy if names_balancer else deploy
        settings.RAFTDJANGO = base | {"DEPLOY": deploy, **options}

    configure({})
    return configure


def servers(out):
    return json.loads((out / "a.proxy.json").read_text())["apps"]["http"]["servers"]


def test_without_the_proxy_the_web_server_binds_the_port(configure, write, out):
    configure({}, names_balancer=False)
    write()
    assert not [*out.glob("*proxy*"), *out.glob("*.socket")]
    assert "0.0.0.0:8000" in (out / "mysite-web.service").read_text()


@pytest.mark.parametrize(
    ("deploy", "options", "ports"),
    [
        ({}, ["--proxy", "--port=9000"], [":9000", ":7002"]),
        ({"BALANCER": [], "PROXY_PORT": 7100}, [], [":8000", ":7100"]),
        ({"DOMAINS": ["shop.test"]}, [], [":80", ":443", ":7002"]),
        ({"DOMAINS": ["shop.test"], "BALANCER": ["::1"]}, [], [":80", ":443", ":8000", ":7002"]),
    ],
)
def test_only_the_necessary_ports_are_opened(configure, write, out, deploy, options, ports):
    configure(deploy, names_balancer=not deploy)
    printed = write(*options)
    assert [server["listen"][0] for server in servers(out).values()] == ports
    assert "0.0.0.0" not in (out / "mysite-web.service").read_text()
    assert {file.stat().st_mode & 0o777 for file in out.glob("*.json")} == {0o600}
    assert "first secret" not in (out / "a.proxy.json").read_text()
    assert "a.proxy.json /etc/mysite.proxy.json" in printed


def test_queue_stops_after_the_web_server_has_drained(configure, write, out):
    write("--proxy")
    lines = (out / "mysite-web-queue.service").read_text().splitlines()
    assert "Before=mysite-web.service" in lines


def test_visitors_are_not_passed_on_without_tls(configure, write, out):
    configure({}, NODES={node: url.replace("https", "http") for node, url in NODES.items()})
    write("--proxy")
    assert list(servers(out)) == ["balancer"]
    assert "7002" not in (out / "a.proxy.json").read_text()


def test_proxies_ignore_the_files_that_a_deploy_keeps_for_a_rollback(
    configure, write, out, tmp_path
):
    """The files are not updated when the secret is rotated."""
    revoked = authority_certificates(["revoked secret"])
    pem = tmp_path / "kept.pem"
    pem.write_text("".join(node_key_pair("revoked secret", "127.0.0.1")) + revoked)
    configure({}, CERT_FILE=pem, CA_FILE=pem)
    write("--proxy")
    text = (out / "a.proxy.json").read_text()
    assert "kept.pem" not in text
    assert base64.b64encode(to_der(revoked)).decode() not in text
    (pair,) = json.loads(text)["apps"]["tls"]["certificates"]["load_pem"]
    assert pair["certificate"] == node_key_pair("first secret", "127.0.0.1").certificate


def test_peers_accept_each_other_while_the_secret_is_rotated(configure, write, out):
    accepted = []
    for secret, fallback in (("old", "new"), ("new", "old")):
        configure({}, SECRET=secret, SECRET_FALLBACKS=[fallback])
        write("--proxy")
        matcher = servers(out)["peers"]["routes"][0]["match"][0]["not"][0]
        accepted.append(set(matcher["header"]["Proxy-Authorization"]))
        shutil.rmtree(out)
    assert accepted[0] == accepted[1]
    assert len(accepted[0]) == 2


@pytest.mark.parametrize(
    ("wrong", "message", "corrected"),
    [
        ({"DOMAINS": ["{env.HOME}.test"]}, "domain names", {"DOMAINS": ["shop.test"]}),
        ({"DOMAINS": ["*.shop.test"]}, "without wildcards", {"DOMAINS": ["www.shop.test"]}),
        ({"BALANCER": ["lb.shop.test"]}, "IP addresses", {"BALANCER": ["10.0.0.9/24"]}),
        ({"PORT": 7002}, "PROXY_PORT", {"PORT": 7002, "PROXY_PORT": 7003}),
        ({"WEB": "sleep 1"}, "remove DEPLOY..WEB", {}),
    ],
)
def test_an_error_names_the_correction(configure, write, out, wrong, message, corrected):
    configure(wrong)
    with pytest.raises(CommandError, match=message):
        write("--proxy")
    configure(corrected)
    write("--proxy")
    assert servers(out)


def test_the_proxy_never_guesses_whom_to_trust(configure, write, out):
    configure({}, names_balancer=False)
    with pytest.raises(CommandError, match=r"Set RAFTDJANGO.*BALANCER.* or to \[\]"):
        write("--proxy")
    configure({"BALANCER": []})
    write("--proxy")
    assert servers(out)


def test_a_directory_is_never_read_as_a_pattern(configure, write, out, settings):
    settings.STATIC_ROOT = "/srv/{env.HOME}"
    with pytest.raises(CommandError, match="Choose a name without these characters"):
        write("--proxy")
    settings.STATIC_ROOT = "/srv/static"
    write("--proxy")
    assert '"/srv/static"' in (out / "a.proxy.json").read_text()


@pytest.mark.parametrize("root", ["/srv/mysite", "/srv/mysite/static/..", "/srv/mysite/data"])
@pytest.mark.parametrize("option", ["--proxy", "--static-dir=/srv/mysite/static-links/current"])
def test_the_code_and_the_data_are_never_static_files(configure, write, settings, root, option):
    settings.STATIC_ROOT = root
    with pytest.raises(CommandError, match="The proxy would publish /srv/mysite"):
        write(option)
    settings.STATIC_ROOT = "/srv/mysite/staticfiles"
    write(option)


@pytest.mark.needs("caddy", "systemd-analyze")
def test_systemd_and_caddy_accept_the_files(configure, write, out, settings):
    configure({"BALANCER": ["10.0.0.9/24", "2001:db8::1"]})
    settings.STATIC_ROOT = "/srv/static"
    settings.SECURE_PROXY_SSL_HEADER = ("HTTP_CF_VISITOR", '{"scheme":"https"}')
    write()
    assert "mysite-web.socket" in as_systemd_reads(out)
    config = out / "a.proxy.json"
    config.write_text(config.read_text().replace("/var/lib", str(out)))
    subprocess.run([find("caddy"), "validate", "--config", config], env={"HOME": out}, check=True)


def test_an_asgi_project_gets_a_web_server(configure, write, out, settings):
    settings.ASGI_APPLICATION = "mysite.asgi.application"
    configure({"WORKERS": 7})
    write("--proxy")
    assert "mysite.asgi.application --workers 7" in (out / "mysite-web.service").read_text()


@pytest.mark.parametrize(
    ("name", "version", "key"),
    [
        ("uvicorn", "0.20.0", "problems"),
        ("uvicorn", "0.21.0", "warnings"),
        ("gunicorn", "20.1.0", "problems"),
        ("gunicorn", "21.2.0", "warnings"),
    ],
)
def test_an_outdated_web_server_is_reported(write, settings, monkeypatch, name, version, key):
    settings.ASGI_APPLICATION = "mysite.asgi.application" if name == "uvicorn" else None
    pretend_installed(monkeypatch, name, version)
    monkeypatch.setitem(sys.modules, "pkg_resources", None)
    assert f"Require '{name}>=" in " ".join(json.loads(write("--json"))[key])
