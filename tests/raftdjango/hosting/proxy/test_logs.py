"""The logs say who requested what, without revealing credentials."""

import json
import subprocess
from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy.remote import access_log, proxy
from raftdjango.hosting.proxy import logs
from tests.raftdjango.hosting.proxy.conftest import both_versions
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.needs("caddy"), both_versions]

CREDENTIALS = {"X-Api-Key": "hunter2", "Cookie": "id=hunter2", "Referer": "/?key=hunter2"}
LOGGED_PATHS = {
    "/blog/2026-01-31-a-long-title-of-an-article/": "/blog/2026-01-31-a-long-title-of-an-article/",
    "/static/base.0123456789ab.css": "/static/base.0123456789ab.css",
    "/callback?next=/a&code=hunter2": "/callback?[hidden]",
    "/reset/MQ/cz3k1a-5f4dcc3b5aa765d61d8327deb882cf99/?a": "/reset/MQ/[hidden]/?[hidden]",
    "/confirm/MQ:1tXy2z:q3-Zk_9fLw0aB-7xYt_2mNc8Rv-1sHd_4jPe6Ug-5oI/": "/confirm/[hidden]/",
    "/invite/1b4e28ba-2fa1-41d2-883f-0016d3cca427": "/invite/[hidden]",
    "/ticket/z8k3m9x2q7w4r6t1y5p0": "/ticket/[hidden]",
}


def wait_for_entries(machine, count, *options):
    wait_until(lambda: len(access_log.read(machine.proxy, options)) >= count, "the log entries")
    return access_log.read(machine.proxy, options)


def test_the_error_log_has_no_credentials(start):
    (n1,) = start(1, access_log=False)
    n1.proxy.web_socket.unlink()
    assert n1.request("/orders?key=hunter2", headers=CREDENTIALS).status == 502
    assert "/orders?[hidden]" in n1.caddy.log.read_text()
    assert "hunter2" not in n1.caddy.log.read_text()
    assert not n1.proxy.access_log_file.exists()


def test_the_first_proxy_logs_each_request_of_a_visitor(start):
    n1, n2 = start(2, access_log=True, balancer=["127.0.0.9/32"])
    headers = CREDENTIALS | {"X-Forwarded-For": "hunter2, 203.0.113.7"}
    for path in [*logs.UNLOGGED_PATHS, *LOGGED_PATHS]:
        n1.request(path, headers=headers, source="127.0.0.9", name="shop.test")
    n1.switching.touch()
    assert n1.echo("/peer", headers=headers, name="shop.test")["node"] == "n2"

    expected = [f"203.0.113.7 GET shop.test{path} 200" for path in LOGGED_PATHS.values()]
    expected.append("127.0.0.1 GET shop.test/peer 200")
    entries = wait_for_entries(n1, len(expected))
    assert sorted(" ".join(entry["message"].split()[:4]) for entry in entries) == sorted(expected)
    assert "hunter2" not in n1.proxy.access_log_file.read_text()
    assert "shop.test" not in n1.caddy.log.read_text()
    assert access_log.read(n2.proxy, []) == []


def test_the_access_log_is_rotated_and_bounded(start, monkeypatch):
    monkeypatch.setattr(logs, "ROTATION", logs.ROTATION | {"roll_size_mb": 1, "roll_keep": 1})
    (n1,) = start(1, access_log=True)
    n1.echo("/first")
    (first,) = wait_for_entries(n1, 1)

    def fill_one_file():
        for _ in range(20):
            n1.echo(headers={"Host": "x" * 60_000})

    fill_one_file()
    assert len(wait_for_entries(n1, 20, f"--after-cursor={first['cursor']}")) == 20
    fill_one_file()
    wait_until(lambda: first not in access_log.read(n1.proxy, []), "the oldest file's deletion")


def test_the_configuration_is_valid_before_the_log_directory_exists(create, monkeypatch):
    def run(command, environment, **options):
        subprocess.run([n1.caddy.program, *command[1:]], env=environment, check=True)

    (n1,) = create(1, access_log=True)
    n1.proxy.up_to_date_file.unlink()
    n1.proxy.proxy_state.rmdir()
    monkeypatch.setattr(proxy, "run", run)
    monkeypatch.setattr(proxy.shutil, "chown", lambda *arguments: None)
    monkeypatch.setattr(proxy.durable, "write_text", lambda path, text, **_: path.write_text(text))
    site = SimpleNamespace(
        name="shop",
        proxy_file="config",
        proxy_unit="proxy",
        access_log_file=n1.proxy.access_log_file,
    )
    proxy.validate(site, {"config": json.dumps(n1.caddy.config)})
    # The site's user would not be allowed to create this directory.
    assert not n1.proxy.proxy_state.exists()
