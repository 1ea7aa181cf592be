"""Tests of which Caddy a machine runs. The mirror is real, and each "program" is its own version."""

import socket
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from subprocess import CompletedProcess
from unittest import mock

import pytest

from raftdjango.hosting.deploy.remote import (
    caddy_download,
    caddy_package,
    durable,
    proxy,
    proxy_config,
)
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import RULES
from tests.raftdjango.hosting.deploy.fleet import CELERY
from tests.raftdjango.hosting.deploy.proxy_model import Balancer
from tests.support.caddy_mirror import publish_caddy

pytestmark = pytest.mark.extended

OLD = "the distribution's version"


@pytest.fixture
def publish(tmp_path, fleet, monkeypatch):
    def write_bytes(path, data, mode):
        fleet.current.write(path, data.decode())

    def publish(version):
        directory = tmp_path / version
        directory.mkdir()
        (directory / "program").write_text(f"v{version}")
        url = f"http://127.0.0.1:{server.server_port}/{version}"
        return publish_caddy(directory, url, directory / "program")

    monkeypatch.setattr(durable, "write_bytes", write_bytes)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield publish
        server.shutdown()


@pytest.fixture
def warnings(fleet):
    warnings = []
    fleet.dialog.warn = warnings.append
    return warnings


def versions(fleet):
    return [
        caddy.program.read_text()[1:] if proxy_config.is_for_current_caddy(caddy.loaded) else OLD
        for caddy in (host.caddy for host in fleet.hosts.values())
    ]


def downloads(fleet):
    return list(fleet.hosts["n1"].site.toolchain.glob("caddy-*/caddy"))


def test_changing_the_program_and_rolling_back_never_drains(fleet, publish, warnings):
    balancer = Balancer(fleet)
    fleet.configure(caddy=publish("2.11.4"))
    with pytest.raises(OperationAborted, match="back in service"):
        fleet.deploy(2, crashes=CELERY)
    assert versions(fleet) == [OLD] * 3
    fleet.deploy(2)
    assert versions(fleet) == ["2.11.4"] * 3
    fleet.deploy(0, release="previous")
    fleet.assert_deployed(1)
    assert balancer.removals == warnings == []


def test_program_is_downloaded_once_and_kept_while_a_release_uses_it(fleet, publish):
    fleet.configure(caddy=publish("2.11.4"))
    for version in (2, 2, 3):
        fleet.deploy(version)
    assert fleet.dialog.messages.count("n1: Downloading Caddy.") == 1
    assert fleet.hosts["n1"].caddy.loads == 2
    fleet.configure(caddy="system")
    for version in (4, 5, 6):
        assert downloads(fleet)
        fleet.deploy(version)
    assert not downloads(fleet)


def test_cutover_never_gives_the_old_program_the_new_configuration(fleet, publish):
    fleet.configure(caddy=publish("2.11.4"))
    fleet.deploy(2, schema=1)
    assert versions(fleet) == ["2.11.4"] * 3


def test_killed_deploy_never_gives_the_old_program_the_new_configuration(fleet, publish):
    fleet.configure(caddy=publish("2.11.4"))
    with mock.patch.object(proxy, "start", side_effect=MemoryError), pytest.raises(MemoryError):
        fleet.deploy(2)
    fleet.deploy(2)
    assert versions(fleet) == ["2.11.4"] * 3


def test_mirror_is_verified_with_the_pinned_checksum(fleet, publish, warnings, monkeypatch):
    source = publish(caddy_download.VERSION)
    monkeypatch.setattr(caddy_download.platform, "machine", lambda: "aarch64")
    fleet.configure(caddy={"url": source["url"].replace(caddy_download.VERSION, "{version}")})
    fleet.deploy(2)
    [warning] = warnings
    assert warning.startswith("n1, n2, n3: Caddy could not be installed")
    assert "expected checksum" in warning
    assert not downloads(fleet)
    fleet.assert_deployed(2)

    monkeypatch.setitem(caddy_download.CHECKSUMS, "arm64", source["sha512"])
    fleet.deploy(2)
    assert versions(fleet) == [caddy_download.VERSION] * 3


def test_failed_upgrade_keeps_the_earlier_download(fleet, publish, warnings):
    fleet.configure(caddy=publish("2.11.4"))
    fleet.deploy(2)
    source = publish("2.11.5")
    fleet.configure(caddy=source | {"url": source["url"] + ".missing"})
    fleet.add_host("n4")
    for version in (3, 4, 5):
        fleet.deploy(version)
    assert versions(fleet) == ["2.11.4"] * 3 + [OLD]
    assert "Error 404" in warnings[0]


@pytest.mark.parametrize(
    ("limit", "reason"), [("DOWNLOAD_TIMEOUT_S", "took over"), ("ARCHIVE_BYTES_MAX", "too large")]
)
def test_download_is_bounded(fleet, publish, warnings, monkeypatch, limit, reason):
    monkeypatch.setattr(caddy_download, limit, 0)
    fleet.configure(caddy=publish("2.11.4"))
    fleet.deploy(1)
    assert reason in warnings[0]


def test_silent_http_proxy_times_out_unless_the_mirror_is_exempt(fleet, publish, monkeypatch):
    download = partial(caddy_download.provide, fleet.current.site, publish("2.11.4"))
    with socket.create_server(("127.0.0.1", 0)) as silent, monkeypatch.context() as patch:
        patch.setattr(caddy_download, "SILENCE_TIMEOUT_S", 0.01)
        patch.setattr("urllib.request.proxy_bypass", lambda host: False)
        variables = {"HTTP_PROXY": f"http://127.0.0.1:{silent.getsockname()[1]}"}
        with pytest.raises(StepFailed, match="timed out"):
            download(variables)
        patch.undo()
        assert download(variables | {"NO_PROXY": "127.0.0.1"}).exists()


@pytest.mark.parametrize(("version", "reason"), [("2.9.1", "or newer"), ("3.0.0", "rejected")])
def test_unsuitable_program_is_not_used(fleet, publish, warnings, monkeypatch, version, reason):
    def reject(site, files):
        raise StepFailed("The configuration was rejected.")

    monkeypatch.setattr(proxy, "validate", reject)
    fleet.configure(caddy=publish(version))
    fleet.deploy(2)
    assert reason in warnings[0]
    fleet.assert_deployed(2)


@pytest.mark.parametrize(("version", "expected"), [("2.8.4", OLD), ("2.11.1", "2.11.1")])
def test_operators_own_program_stays(fleet, publish, monkeypatch, version, expected):
    caddy_package.PROGRAM.write_text(f"v{version}")
    monkeypatch.setattr(caddy_package, "try_run", lambda command: CompletedProcess(command, 1))
    fleet.configure(caddy=publish("2.11.4"))
    fleet.deploy(2)
    assert versions(fleet) == [expected] * 3
    assert not downloads(fleet)


def test_setting_is_validated():
    is_valid, _ = RULES["CADDY"]
    mirror = {"url": "https://mirror.invalid/{version}/{arch}.tar.gz"}
    for value in ("pinned", "system", mirror, mirror | {"sha512": "0" * 128}):
        assert is_valid(value)
    for value in (True, [], "2.11", {}, {"url": "/caddy"}, {"url": "https://a.invalid/{os}"}):
        assert not is_valid(value)
    assert not is_valid(mirror | {"sha512": "0" * 64})
    assert not is_valid(mirror | {"sha256": "0" * 64})


def test_rate_limit_is_reported_without_waiting(new_fleet):
    fleet = new_fleet(1)
    fleet.use_domains("shop.invalid")
    fleet.network.acme_error = "HTTP 429 urn:ietf:params:acme:error:rateLimited - retry after 9:00"
    with pytest.raises(OperationAborted, match=r"reports a rate limit:\n.*retry after 9:00"):
        fleet.deploy(1)
    assert fleet.now < fleet.config.timeout_s


def test_rollback_with_other_variables_keeps_the_chosen_caddy(fleet, publish, monkeypatch):
    fleet.configure(caddy=publish("2.11.1"))
    release = fleet.deploy(2)["release"]
    caddy = fleet.hosts["n1"].caddy
    chosen = (caddy.program, caddy.loaded)
    monkeypatch.setenv("API_KEY", "rotated")
    fleet.deploy(2, release=release, copied_variables=["API_KEY"])
    assert (caddy.program, caddy.loaded) == chosen
