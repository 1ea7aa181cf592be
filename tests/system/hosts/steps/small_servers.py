"""A new site fits on servers with 1 GB. The plugin fails any step in which memory runs out."""

from __future__ import annotations

import shutil
import socket
import ssl
import uuid
from concurrent.futures import ThreadPoolExecutor

from tests.system.hosts.authority import ROOT_CERTIFICATE
from tests.system.hosts.clients import TIMEOUT_S, URL, new_session
from tests.system.hosts.deployment import nothing_restarts, runs_current_caddy
from tests.system.hosts.host import NAS, Host
from tests.system.hosts.memory import MB, SIZE_MB
from tests.system.hosts.network import SITE_NAME
from tests.system.hosts.shop import PRICE, ShopSite
from tests.system.hosts.waiting import wait_until

RUSH_BUYERS = 900
RUSH_ORDERS = 1500


def negotiated_protocol(host: Host) -> str | None:
    context = ssl.create_default_context(cafile=ROOT_CERTIFICATE)
    context.set_alpn_protocols(["h2", "http/1.1"])
    with (
        socket.create_connection((host.address, 443), TIMEOUT_S) as connection,
        context.wrap_socket(connection, server_hostname=SITE_NAME) as tls,
    ):
        return tls.selected_alpn_protocol()


def try_to_order(host: Host) -> str | None:
    """Return the new order's key, or None if the site has answered that it is overloaded."""
    form = {"key": uuid.uuid4().hex, "euros": PRICE, "task": "pay"}
    with new_session(host.address) as session:
        session.headers["Accept"] = "application/json"
        response = session.post(f"{URL}/orders/", data=form, timeout=TIMEOUT_S)
    if response.status_code == 503 and '"overloaded"' in response.text:
        return None
    assert response.status_code == 201, response.text
    return form["key"]


def test_services_are_sized_for_a_small_server(site: ShopSite) -> None:
    host = site.hosts[0]
    assert host.run("findmnt --noheadings --output=FSTYPE /tmp") == "tmpfs"
    assert shutil.disk_usage(host.path("/tmp")).total == SIZE_MB * MB // 2
    for service, count in {"web": 2, "celery": 1}.items():
        pid = host.run(f"systemctl show --property=MainPID --value mysite-{service}")
        script = f"pgrep --count --parent {pid}"
        wait_until(
            lambda script=script, count=count: int(host.run(script, check=False)) == count,
            f"exactly {count} {service} workers",
        )
    assert "MiB of memory" not in (site.lab.logs / "deploy-01.log").read_text()


def test_current_caddy_offers_http2_and_compresses_static_files(site: ShopSite) -> None:
    for host in site.hosts:
        assert runs_current_caddy(host)
        assert negotiated_protocol(host) == "h2"
        response = site.request(host, "/static/admin/css/base.css")
        assert response.status_code == 200
        assert "Content-Encoding" in response.headers


def test_access_log_shows_the_requests(site: ShopSite) -> None:
    site.clients.wait_for_writes(3)

    result = site.checkout.raftdjango("logs", "--service=access")

    assert result.status == 0, result.output
    assert "/orders/" in result.output


def test_every_buyer_in_a_rush_gets_an_answer(site: ShopSite, record_property) -> None:
    with nothing_restarts(site), site.clients.not_ordering():
        site.assert_no_write_is_lost()
        before = set(site.get(site.hosts[0], "/orders/"))
        with ThreadPoolExecutor(RUSH_BUYERS) as pool:
            targets = site.hosts * (RUSH_ORDERS // len(site.hosts))
            served = {key for key in pool.map(try_to_order, targets) if key}
        site.clients.acknowledged.extend(served)
        site.assert_no_write_is_lost()

        assert served
        assert set(site.get(site.hosts[0], "/orders/")) == before | served
    record_property("served orders", f"{len(served)} of {RUSH_ORDERS}")


def test_daily_backup_saves_the_rows_and_the_uploads(site: ShopSite) -> None:
    before = set(NAS.glob("backups/*"))

    with nothing_restarts(site):
        site.leader().back_up()

    (created,) = set(NAS.glob("backups/*")) - before
    assert {path.stem for path in created.iterdir()} >= {"default", "files", "manifest"}
