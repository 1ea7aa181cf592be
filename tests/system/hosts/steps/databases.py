"""Add, remove and move databases."""

from __future__ import annotations

from tests.system.hosts.deployment import Site
from tests.system.hosts.procedures import printed
from tests.system.hosts.waiting import wait_until

MOVE_DATA = printed("ref/hosting#Move data", "mv -T")
AUDIT_DATABASE = """
DATABASES["audit"] = DATABASES["default"] | {"NAME": "/srv/mysite/data/audit.sqlite3"}
RAFTDJANGO["DEPLOY"]["MIGRATE"] = ["default", "audit"]
"""
AUDIT_QUERY = 'Note.objects.using("audit").create(key=key)\n        '


def test_databases_are_added_in_one_deploy_and_removed_in_another(site: Site) -> None:
    def local_uploads() -> set[str]:
        return {name for host in site.hosts for name in site.get(host, "/uploads/")["names"]}

    # Only some notes have an upload, and only the first upload creates the directory.
    for host in site.hosts:
        host.run("runuser -u mysite -- mkdir -p /srv/mysite/data/media")
    # Uploads are not replicated yet, so the files of a replaced machine are lost.
    earlier_keys = set(site.clients.acknowledged)
    uploaded = wait_until(local_uploads, "an upload")
    checkout = site.checkout
    checkout.replace("mysite/settings.py", "celery=True", "celery=True, cache=True, uploads=True")
    checkout.append("mysite/production.py", AUDIT_DATABASE)
    checkout.replace("notes/views.py", "cache.add", f"{AUDIT_QUERY}cache.add")
    site.commit_new_version()

    site.deploy()

    new_keys = set(site.clients.acknowledged) - earlier_keys
    uploaded |= {key for key in new_keys if key.startswith("0")}
    site.clients.assert_no_failures()
    wait_until(
        lambda: uploaded <= set(site.get(site.hosts[0], "/uploads/")["names"]), "all uploads"
    )
    site.assert_tasks_run()

    checkout.replace("mysite/settings.py", " cache=True,", "")
    checkout.replace("mysite/production.py", AUDIT_DATABASE, "")
    checkout.replace("notes/views.py", AUDIT_QUERY, "")
    site.commit_new_version()

    site.deploy()

    site.assert_databases_are_identical()


def test_data_directory_is_moved_as_the_manual_describes(site: Site) -> None:
    for host in site.hosts:
        host.run("mkdir /mnt/disk")
        site.type(None, MOVE_DATA.replace("n1", host.name).replace("10.0.0.1", host.address))
        site.wait_until_healthy()
    site.checkout.replace(
        "mysite/production.py", "ssh_user=", 'data_dir="/mnt/disk/mysite", ssh_user='
    )
    site.commit_new_version()

    site.deploy()

    site.assert_databases_are_identical()
