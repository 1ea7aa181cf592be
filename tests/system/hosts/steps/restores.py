"""The procedures of the guides to mistakes and backups. Only indexes and dates are replaced."""

from __future__ import annotations

import re
import shlex
from datetime import UTC, datetime

from tests.system.hosts.deployment import current_release
from tests.system.hosts.host import NAS
from tests.system.hosts.procedures import ORDERS, ManualSite, printed, python, query


def make_mistake(site: ManualSite, code: str) -> str:
    """Run the code, and return the restore point that `history` shows for it."""
    host = site.hosts[0]
    python(host, code)
    site.wait_until_archived()
    command = printed("guides/undo#Find the mistake", "manage raftctl history")
    output = site.type(host, f"{command} {printed('guides/undo#Find the mistake', '--table')}")
    return str(max(map(int, re.findall(r"^ *(\d+) +\d\d:", output, re.MULTILINE))) - 1)


def test_deleted_rows_are_restored(site: ManualSite) -> None:
    index = make_mistake(site, "Order.objects.all().delete()")
    site.add_order()
    command = printed("guides/undo#Restore deleted rows", "raftctl restore")
    site.type(site.hosts[1], command.replace("26", index))


def test_overwritten_values_are_restored(site: ManualSite) -> None:
    section = "guides/undo#Restore overwritten values"
    host = site.hosts[1]
    index = make_mistake(site, "assert Order.objects.filter(pk=1).update(name='wrong')")
    site.type(host, printed(section, "raftctl backup").replace("26", index))
    site.type(host, f"{printed(section, 'shell')} -c {shlex.quote(printed(section, 'import'))}")
    site.type(host, printed(section, "rm "))


def test_database_is_rolled_back_and_the_restore_is_undone(site: ManualSite) -> None:
    section = "guides/undo#Roll back the whole database"
    host = site.hosts[0]
    before = datetime.now(UTC).isoformat()
    index = make_mistake(site, "Order.objects.update(name='wrong')")

    output = site.type(host, printed(section, "--as-of 26").replace("26", index))
    site.assert_has_data(host)

    site.type(host, re.findall(r"sudo mysite-manage raftctl restore .*", output)[-1])
    assert set(query(host, ORDERS)) == {"wrong"}

    python(host, f"default_storage.delete({min(site.orders)!r})")
    site.type(host, printed(section, "--all --as-of").replace("14:02:59", before))


def test_backup_on_a_machine_is_restored(site: ManualSite) -> None:
    host = site.hosts[0]
    site.type(host, printed("guides/backups#Make a backup", "raftctl backup"))
    python(host, "Order.objects.all().delete()")
    site.type(host, printed("guides/undo#Use a backup instead of the archive", "raftctl"))
    site.assert_has_data(host)

    site.add_order(survives=False)
    site.type(host, printed("guides/backups#Restore a backup", "/data/backup"))


def test_daily_backups_are_restored(site: ManualSite) -> None:
    host = site.hosts[0]
    assert "archive:" in site.type(host, printed("guides/backups#The archive", "status"))
    host.run("systemctl start mysite-backup")
    site.add_order(survives=False)
    site.type(host, printed("guides/backups#Restore a backup", "/mnt/nas"))
    site.assert_has_data(host)

    site.add_order(survives=False)
    day = re.search(r"\d{8}T", max(NAS.glob("backups/default-*")).name)[0]
    commands = printed("guides/backups#Restore an older daily backup", "mkdir")
    site.type(host, commands.replace("20261229T", day))


def test_retired_release_writes_only_after_its_id_is_cleared(site: ManualSite) -> None:
    host = site.hosts[0]
    release = current_release(host).name
    shell = printed("ref/cutover#", "sudo RAFTDJANGO_RELEASE=")
    imports = "from raftdjango.management.cutover import records"
    retire = f"{imports}; records.retire(['default'], [{release!r}], cutover='test')"
    write = "Order.objects.create().delete()"
    site.type(host, f'{shell} -c "{retire}"')

    assert "Nothing was written" in site.type(
        host, f"sudo mysite-manage shell -c '{write}'", status=1
    )

    site.type(
        host, f"{shell} -c \"{write}; {imports}; records.reinstate(['default'], {release!r})\""
    )
