"""Copy the site's data to a staging site, and export it for plain Django."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing

from tests.system.hosts.host import Host
from tests.system.hosts.procedures import ORDERS, ManualSite, printed, query


def clone(site: ManualSite, staging: Host, source: str) -> None:
    hosts = {"On one machine of production": site.hosts[0], "On each machine of staging": staging}
    for heading in ("Clone the data", source):
        block = printed(f"guides/staging#{heading}", "sudo")
        for comment, commands in re.findall(r"# (.+)\n([^#]+)", block):
            site.type(hosts[comment], commands)
    site.type(staging, printed("guides/staging#Start the application", "PeriodicTask"))
    site.type(None, printed("guides/staging#Start the application", "deploy"))
    site.assert_has_data(staging)
    assert not query(staging, "SELECT name FROM django_celery_beat_periodictask WHERE enabled")


def test_staging_is_created_and_refreshed(site: ManualSite) -> None:
    staging = site.lab.add_host()
    site.hosts.remove(staging)
    checkout = site.checkout
    checkout.run("cp mysite/production.py mysite/staging.py; git add mysite/staging.py")
    machines = '"10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"'
    checkout.replace("mysite/staging.py", machines, f'"{staging.address}"')
    checkout.replace("mysite/staging.py", '"/mnt/nas"', "None")
    staging.wait_until_booted()
    try:
        site.type(None, printed("guides/staging#Prepare the staging settings", "deploy"))
        site.wait_until_archived()
        clone(site, staging, "From the archive")
        site.add_order()
        clone(site, staging, "From a backup")
    finally:
        staging.wipe()
        checkout.run(f"git rm --force mysite/staging.py; ssh-keygen -R {staging.address}")


def test_site_is_exported_for_plain_sqlite(site: ManualSite) -> None:
    page = "guides/leaving#"
    first = site.hosts[0]
    for host in site.hosts:
        site.type(host, printed(page, "systemctl stop"))
    assert site.type(first, printed(page, "Message.objects")).split()[-1] == "0"
    # The hosts have no Redis. The test of this page in `system/manual` uses a real server.
    script = printed(page, "QueuedTask").replace("redis://localhost:6379/0", "memory://")
    first.path("/home/admin/move_tasks.py").write_text(script)
    assert "Not moved:" in site.type(first, printed(page, "move_tasks.py"))
    site.type(first, printed(page, "raftfiles export"))
    site.type(first, printed(page, "raftctl backup"))
    site.type(None, printed(page, "tar -x"))

    export = site.checkout.directory / "export"
    assert {path.name for path in export.iterdir()} == {"default.sqlite3", "files.sqlite3", "media"}
    assert {path.name for path in (export / "media").iterdir()} == site.orders
    with closing(sqlite3.connect(export / "default.sqlite3")) as database:
        assert {name for (name,) in database.execute(ORDERS)} == site.orders
    for host in site.hosts:
        host.run("systemctl start multi-user.target timers.target")
