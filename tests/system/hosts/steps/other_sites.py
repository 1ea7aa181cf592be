"""Copy the site's data to a staging site and a replica, and export it for plain Django."""

from __future__ import annotations

import ast
import shlex

import pytest

from tests.system.hosts.host import NAS, Host
from tests.system.hosts.procedures import DATA, ORDERS, ManualSite, printed, python, query
from tests.system.hosts.waiting import wait_until

PLAIN_SETTINGS = """
INSTALLED_APPS += ["django_celery_beat", "django_celery_results"]
DATABASES["default"]["NAME"] = BASE_DIR / "export" / {name!r}
"""
ADD_DEAD_LETTER = """
from raftdjango.ops.restore.tasks import HELD_REASON
task = QueuedTask.objects.filter(task_id=tick.apply_async(countdown=86400).id)
assert task.update(state=QueuedTask.State.ASIDE, error=HELD_REASON)
print(*QueuedTask.objects.filter(state=QueuedTask.State.ASIDE).values_list("task_id", flat=True))
"""


def clone(site: ManualSite, staging: Host, source: str) -> None:
    """Follow the guide, with `source` as the arguments that select production's data."""
    section = "guides/staging#Clone the data"
    block = printed(section, "raftdjango clone")
    site.type(None, block.replace("--as-of latest --archive production", source))
    site.type(None, printed(section, "raftdjango deploy"))
    site.assert_has_data(staging)
    enabled = query(staging, "SELECT name FROM django_celery_beat_periodictask WHERE enabled")
    assert "tick" not in enabled


def assert_import_is_refused(site: ManualSite, staging: Host) -> None:
    """Import production's data while staging's settings still name production's directory."""
    timelines = set(NAS.glob("archive/*/*"))
    site.type(None, "raftdjango backup ~/staging-data")

    output = site.type(None, "raftdjango import ~/staging-data --site staging", status=1)

    assert "periodic tasks are enabled" in output
    assert "Import the data without its SECRET_KEY?" in output
    assert "Give this site its own location" in output
    assert set(NAS.glob("archive/*/*")) == timelines
    assert not staging.path("/etc/systemd/system/mysite-raftnode.service").exists()
    site.checkout.run("rm -r ~/staging-data")


def test_staging_is_created_and_refreshed_and_the_refresh_is_undone(site: ManualSite) -> None:
    staging = site.boot_spare_machine()
    checkout = site.checkout
    checkout.run("cp mysite/production.py mysite/staging.py; git add mysite/staging.py")
    machines = '"10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"'
    checkout.replace("mysite/staging.py", machines, f'"{staging.address}"')
    try:
        assert_import_is_refused(site, staging)
        checkout.replace("mysite/staging.py", '"/mnt/nas"', "None")
        site.type(None, printed("guides/staging#Prepare the staging settings", "deploy"))
        site.wait_until_archived()
        clone(site, staging, "--as-of latest --archive /mnt/nas/archive")
        newer_order = site.add_order()
        site.type(None, "raftdjango backup ~/for-staging")
        clone(site, staging, "~/for-staging")

        earlier = staging.run(f"ls {DATA}/db.sqlite3.set-aside-*[0-9]").split()[-1]
        site.type(staging, f"sudo mysite-manage raftctl restore {earlier} --database default")
        assert set(query(staging, ORDERS)) == site.orders - {newer_order}
    finally:
        site.discard(staging)
        checkout.run("git rm --force mysite/staging.py")


def install_by_hand(site: ManualSite, host: Host) -> None:
    """Give an empty machine a member's code and the saved secrets."""
    site.type(None, f"rm -f ~/mysite.env; {printed('guides/deploy#', 'raftdjango secrets ~')}")
    site.hosts[0].run(f"tar -cf /mnt/nas/code.tar --exclude={DATA} /srv/mysite")
    host.run(f"""
        apt-get update; apt-get install --yes --no-install-recommends python3
        useradd --create-home mysite
        tar -C / -xf /mnt/nas/code.tar; rm /mnt/nas/code.tar
        install -d -o mysite {DATA}
    """)
    host.path("/home/mysite/mysite.env").write_text(
        (site.lab.laptop.home / "mysite.env").read_text()
    )


def test_replica_is_started_and_its_backup_is_restored(site: ManualSite) -> None:
    replica = site.boot_spare_machine()
    exports, _, start = printed("guides/replicas#Start a replica", "--follow").rpartition("\n")

    def in_shell(command: str) -> str:
        script = f"cd /srv/mysite/current; PATH=$PWD/.venv/bin:$PATH\n{exports}\n{command}"
        return f"sudo -u mysite sh -ec {shlex.quote(script)}"

    try:
        install_by_hand(site, replica)
        replica.run(f"systemd-cat {in_shell(start)} &")
        is_ready = in_shell("python manage.py raftctl status --check >&2; echo ready")
        wait_until(lambda: replica.run(is_ready, check=False), "the replica")
        site.add_order()
        backup = printed("guides/disaster-recovery#", "raftdjango backup --local")
        replica.run(in_shell(f"python -m {backup.replace('DIRECTORY', '~/backup')}"))
        replica.run("mv /home/mysite/backup /mnt/nas/replica")
    finally:
        site.discard(replica)

    site.add_order(survives=False)
    first = site.hosts[0]
    first.run("chown -R mysite /mnt/nas/replica")
    site.type(first, "sudo mysite-manage raftctl restore /mnt/nas/replica --all --run-tasks")


def run_without_raftdjango(site: ManualSite, database: str, commands: str) -> None:
    """Run commands with Django's own backend, and check that the database then has all orders."""
    directory = site.checkout.directory
    settings = (directory / "mysite/settings.py").read_text().partition("configure(globals()")[0]
    (directory / "mysite/plain.py").write_text(settings + PLAIN_SETTINGS.format(name=database))
    show_orders = """python manage.py shell -v 0 -c 'print(*Line.objects.values_list("order__name", flat=True))'"""
    script = f"export DJANGO_SETTINGS_MODULE=mysite.plain\n{commands}\n{show_orders}"
    assert set(site.type(None, script).splitlines()[-1].split()) == site.orders


@pytest.mark.needs("sqlite3")
def test_site_is_exported_for_plain_django(site: ManualSite) -> None:
    page = "guides/leaving#"
    first = site.hosts[0]
    site.schedule_task()
    # There may be several, because a restore holds any periodic task that its backup contains.
    dead_letters = python(first, ADD_DEAD_LETTER).split()
    uploads = set(site.get(first, "/uploads/")["names"])
    site.type(None, printed(page, "raftdjango stop"))
    assert site.type(None, printed(page, "Message.objects")).split()[-1] == "0"
    # The hosts have no Redis. The test of this page in `system/manual` uses a real server.
    script = printed(page, "QueuedTask").replace("redis://localhost:6379/0", "memory://")
    (site.checkout.directory / "move_tasks.py").write_text(script)
    output = site.type(None, printed(page, "move_tasks.py"))
    not_moved = ast.literal_eval(output.partition("Not moved:")[2].strip())
    assert sorted(task_id for _, task_id in not_moved) == sorted(dead_letters)
    site.type(None, printed(page, "--uploads"))
    site.type(None, printed(page, "export/default.yaml"))

    export = site.checkout.directory / "export"
    assert {path.name for path in export.glob("*.sqlite3")} == {"default.sqlite3", "files.sqlite3"}
    assert {path.name for path in (export / "uploads/default").iterdir()} == uploads >= site.orders
    run_without_raftdjango(site, "default.sqlite3", printed(page, "remove_stale_contenttypes"))
    run_without_raftdjango(site, "loaded.sqlite3", printed(page, "manage.py loaddata"))

    site.checkout.run("rm -r export move_tasks.py mysite/plain.py")
    site.type(None, "raftdjango start")
