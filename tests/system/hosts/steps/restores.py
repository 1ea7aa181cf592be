"""Undo mistakes, and restore backups on a running site."""

from __future__ import annotations

import re
from datetime import UTC, datetime

from tests.system.hosts.deployment import current_release
from tests.system.hosts.host import NAS
from tests.system.hosts.procedures import ORDERS, ManualSite, printed, python, query

UNDO = "guides/undo#Undo it"
WHOLE_SITE = "guides/restore#Restore the whole site"
BACK_UP_ON_MACHINE = "sudo mysite-manage raftctl backup /srv/mysite/data/backup --all"
RESTORE_ON_MACHINE = "sudo mysite-manage raftctl restore /srv/mysite/data/backup --all"


def make_mistake(site: ManualSite, code: str) -> int:
    """Run the code, and return the id that `history` shows for it."""
    python(site.hosts[0], code)
    site.wait_until_archived()
    command = printed("guides/undo#Find the change", "raftdjango history")
    output = site.type(None, f"{command} --model shop.Order")
    return max(map(int, re.findall(r"^ *(\d+) ", output, re.MULTILINE)))


def undo(site: ManualSite, change: int) -> None:
    site.type(None, printed(UNDO, "$ raftdjango undo").replace("396", str(change)))


def test_deleted_rows_are_restored(site: ManualSite) -> None:
    change = make_mistake(site, "Order.objects.all().delete()")
    site.add_order()
    undo(site, change)


def test_deleted_file_is_restored_with_its_row(site: ManualSite) -> None:
    name = site.add_order()
    before = datetime.now(UTC).isoformat()
    python(site.hosts[0], f"Order.objects.get(name={name!r}).delete()")
    python(site.hosts[0], f"default_storage.delete({name!r})")
    command = printed("guides/files#Bring back a deleted file", "raft_file")
    site.type(None, command.replace("14:02", before))
    site.type(None, f"raftdjango restore {before} --missing-rows shop.Order")


def test_overwritten_values_are_restored(site: ManualSite) -> None:
    undo(site, make_mistake(site, "assert Order.objects.update(name='wrong')"))


def test_database_is_rolled_back_and_the_restore_is_undone(site: ManualSite) -> None:
    command = printed(WHOLE_SITE, "14:02:59")
    host = site.hosts[0]
    before = datetime.now(UTC).isoformat()
    index = str(make_mistake(site, "Order.objects.update(name='wrong')") - 1)

    output = site.type(None, command.replace("14:02:59", index))
    site.assert_has_data(host)

    site.type(None, re.findall(r"raftdjango restore .*", output)[-1].strip())
    assert set(query(host, ORDERS)) == {"wrong"}

    python(host, f"default_storage.delete({min(site.orders)!r})")
    site.type(None, command.replace("14:02:59", before))


def test_backup_on_a_machine_is_restored(site: ManualSite) -> None:
    host = site.hosts[0]
    site.type(host, BACK_UP_ON_MACHINE)
    python(host, "Order.objects.all().delete()")
    file = "/srv/mysite/data/backup/default.sqlite3"
    site.type(host, f"sudo mysite-manage raftctl restore {file} --missing-rows shop.Order")
    site.assert_has_data(host)

    site.add_order(survives=False)
    site.type(host, f"{RESTORE_ON_MACHINE} --run-tasks")


def test_backup_on_the_laptop_is_restored(site: ManualSite) -> None:
    site.type(None, printed("guides/backups#Download a backup", "raftdjango backup"))
    site.add_order(survives=False)
    site.type(None, printed(WHOLE_SITE, "raftdjango import"))
    site.checkout.run("rm -r ~/mysite-backup")


def test_restored_task_is_held_and_canceled_in_the_celery_shell(site: ManualSite) -> None:
    first = site.hosts[0]

    def queues(options: str) -> str:
        shell = printed("guides/celery#", "sudo -u mysite")
        command = f"{printed('guides/celery#', 'mysite queues')} --id {task_id} {options}"
        return site.type(first, f"echo {command} | {shell}")

    task_id = site.schedule_task()
    site.type(first, BACK_UP_ON_MACHINE)
    queues("--cancel --yes")
    assert task_id not in queues("--list")

    for host in site.hosts:
        host.run("systemctl stop mysite-celery")
    site.type(first, f"{RESTORE_ON_MACHINE} --hold-tasks")
    for host in site.hosts:
        host.run("systemctl start mysite-celery")

    assert re.search(f"{task_id}.*dead", queues("--list"), re.IGNORECASE)
    queues("--cancel --yes")


def test_daily_backups_are_restored(site: ManualSite) -> None:
    host = site.hosts[0]
    assert "earliest" in site.type(None, printed("guides/backups#The archive", "raftdjango"))
    host.back_up()
    site.add_order(survives=False)
    site.type(None, printed(WHOLE_SITE, "--run latest"))
    site.assert_has_data(host)

    site.add_order(survives=False)
    run = max(NAS.glob("backups/*-daily-*")).name
    site.type(None, printed(WHOLE_SITE, "--run latest").replace("latest", run))


def test_retired_release_writes_only_after_its_id_is_cleared(site: ManualSite) -> None:
    host = site.hosts[0]
    release = current_release(host).name
    shell = printed("ref/hosting#", "sudo RAFTDJANGO_RELEASE=")
    imports = "from raftdjango.hosting.cutover import records"
    retire = f"{imports}; records.retire(['default'], [{release!r}], cutover='test')"
    write = "Order.objects.create().delete()"
    site.type(host, f'{shell} -c "{retire}"')

    assert "Nothing was written" in site.type(
        host, f"sudo mysite-manage shell -c '{write}'", status=1
    )

    site.type(
        host, f"{shell} -c \"{write}; {imports}; records.reinstate(['default'], {release!r})\""
    )
