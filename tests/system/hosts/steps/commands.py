"""A new user's first days with the `raftdjango` command."""

from __future__ import annotations

import re
import stat
from contextlib import closing
from datetime import UTC, datetime

from tests.system.hosts.clients import is_maintenance_page
from tests.system.hosts.deployment import current_release, environment, nothing_restarts
from tests.system.hosts.procedures import advised
from tests.system.hosts.quiet_shop import SECRETS_FILE, QuietShop, Readers
from tests.system.hosts.shop import PRICE, Customers
from tests.system.hosts.waiting import wait_until

NEW_ORDER = f"Order.objects.create(key=f'before-{{VERSION}}', price={PRICE} * UNITS_PER_EURO)"


def test_yes_does_not_trust_an_unknown_host(project: QuietShop) -> None:
    result = project.checkout.raftdjango("deploy", "--yes")

    assert result.status == 1, result.output
    assert "--trust-new-hosts" in result.output
    assert not any(host.path("/srv/mysite").exists() for host in project.hosts)


def test_first_deploy_saves_the_secrets(site: QuietShop) -> None:
    path = site.lab.laptop.home / SECRETS_FILE
    secret = environment(site.hosts[0])["RAFTDJANGO_SECRET"]

    assert secret in path.read_text()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert secret not in site.first_deploy_output


def test_everyday_commands(site: QuietShop) -> None:
    site.hosts[0].back_up()

    assert "Healthy" in site.type(None, "cd shop/orders; raftdjango status")
    assert current_release(site.hosts[0]).name in site.type(None, "raftdjango releases")
    assert "gunicorn" in site.type(None, "raftdjango logs --service web")
    assert "[X] 0001_initial" in site.type(None, "raftdjango manage showmigrations orders")
    assert "raftdjango import" in site.type(None, "raftdjango backup")
    assert "raftdjango restore --node n1 --run" in site.type(None, "raftdjango backups")


def test_deletion_is_undone_by_the_id_that_history_prints(site: QuietShop) -> None:
    site.python(
        "invoice = Invoice.objects.get(document='first.pdf')\n"
        "invoice.document.delete(save=False)\n"
        "invoice.delete()"
    )
    site.add_invoice("after-the-deletion.pdf")

    history = site.type(None, "raftdjango history")
    change = re.search(r"^ *(\d+) .* 1 invoice deleted", history, re.MULTILINE)[1]
    with nothing_restarts(site):
        site.type(None, f"raftdjango undo {change}")


def test_full_restore_holds_a_finished_task_and_is_undone(site: QuietShop) -> None:
    # No worker takes this queue, so the task is still waiting at the restore point.
    site.python("tasks.heartbeat.apply_async(['once'], queue='unused')")
    point = datetime.now(UTC).isoformat()
    earlier_invoices = set(site.invoices)
    site.python("QueuedTask.objects.filter(queue='unused').update(queue='celery')")
    wait_until(lambda: site.heartbeats("once", site.version), "the task")
    site.add_invoice("after-the-point.pdf")

    with nothing_restarts(site):
        result = site.checkout.raftdjango("restore", point, "--yes")

    assert result.status == 1, result.output
    assert "--hold-tasks" in result.output

    output = site.type(None, f"raftdjango restore {point}")

    site.assert_has_invoices(earlier_invoices)
    site.assert_tasks_run()
    assert not site.heartbeats("once", site.version)

    with closing(Readers(site.addresses(site.hosts))) as readers:
        output = site.type(None, re.search(r"raftdjango restore .*--undo.*", output)[0])
        readers.assert_no_failures()

    assert re.search(r"Requests were held for [\d.]+ seconds\. No request got an error", output)
    site.assert_tasks_run()
    assert site.heartbeats("once", site.version)


def test_half_restored_site_shows_the_maintenance_page_until_it_is_undone(site: QuietShop) -> None:
    point = datetime.now(UTC).isoformat()
    site.add_invoice("before-the-failure.pdf")

    output = site.restore_only_the_uploads(point)

    assert all(is_maintenance_page(site.request(host, "/")) for host in site.hosts)
    for host in site.hosts:
        assert host.run("systemctl is-enabled mysite-web", check=False) == "disabled"
    assert "partly restored" in site.type(None, "raftdjango status", status=1)

    site.type(None, re.search(r"raftdjango restore .*--undo.*", output)[0])

    site.assert_tasks_run()


def test_stopped_site_is_restored_and_starts_only_when_it_is_complete(site: QuietShop) -> None:
    point = datetime.now(UTC).isoformat()
    site.add_invoice("accident.pdf")
    site.invoices.remove("accident.pdf")
    site.type(None, "raftdjango stop")
    site.type(None, advised(site.type(None, f"raftdjango restore {point}", status=2), "start"))

    site.restore_only_the_uploads(point)
    assert "partly restored" in site.type(None, "raftdjango start --node n1", status=1)
    site.type(None, "raftdjango stop; raftdjango start --raftnodes-only")
    output = site.type(None, f"raftdjango restore {point} --run-tasks")

    assert all(is_maintenance_page(site.request(host, "/")) for host in site.hosts)
    site.type(None, advised(output, "start"))
    site.assert_tasks_run()


def test_deploy_starts_a_half_restored_site(site: QuietShop) -> None:
    site.restore_only_the_uploads(datetime.now(UTC).isoformat())

    site.deploy()

    site.assert_tasks_run()
    assert not any(host.path("/var/lib/mysite.restoring").exists() for host in site.hosts)


def test_nothing_changes_if_the_laptop_is_lost_early_in_a_restore(site: QuietShop) -> None:
    point = datetime.now(UTC).isoformat()
    site.add_invoice("kept.pdf")

    with closing(Readers(site.addresses(site.hosts))) as readers:
        for step in ("before-prepare-default", "before-send-files", "after-send-default"):
            site.lose_the_laptop_during_a_restore(point, step)
            site.assert_tasks_run()
            site.assert_no_write_is_lost()
        readers.assert_no_failures()


def test_site_resumes_if_the_laptop_is_lost_during_a_restore(site: QuietShop) -> None:
    for step in ("before-commit-files", "before-commit-default", "after-commit-default"):
        point = datetime.now(UTC).isoformat()
        site.add_invoice("discarded.pdf")
        site.invoices.remove("discarded.pdf")

        site.lose_the_laptop_during_a_restore(point, step)

        site.assert_tasks_run()
        site.assert_has_invoices(site.invoices)


def deploy_cents(site: QuietShop) -> str:
    """Deploy a migration that multiplies all amounts, and return a restore point before it."""
    site.python(f"from shop.orders.release import *; {NEW_ORDER}")
    point = datetime.now(UTC).isoformat()
    site.change_unit(100)
    site.commit_new_version()
    site.deploy()
    return point


def assert_amounts_are_right(site: QuietShop) -> None:
    assert {order["price"] for order in site.get(site.hosts[0], "/orders/").values()} == {PRICE}
    assert site.get(site.hosts[0], "/heartbeats/")["corrupt"] == []


def test_restore_before_a_data_migration_migrates_before_it_resumes(site: QuietShop) -> None:
    point = deploy_cents(site)

    with closing(Customers(site.addresses(site.hosts))) as customers:
        # A customer's order may be discarded before the customer reads it back.
        with customers.tolerating_failures():
            result = site.checkout.raftdjango("restore", point, "--yes", "--run-tasks")
        site.assert_deployed(result)
        customers.wait_for_writes(3)
        customers.assert_no_failures()

    # Some orders come with an upload, but this site is expected to have only its invoices' files.
    uploads = set(site.get(site.hosts[0], "/uploads/")["names"]) - site.invoices
    assert all(re.fullmatch("0[0-9a-f]{31}", name) for name in uploads)
    site.python(f"list(map(default_storage.delete, {sorted(uploads)}))")

    assert "Applying orders." in result.output
    site.assert_tasks_run()
    assert_amounts_are_right(site)


def test_restore_before_a_data_migration_waits_for_a_rollback(site: QuietShop) -> None:
    point = deploy_cents(site)

    output = site.type(None, f"raftdjango restore {point} --run-tasks", answer="yes no", status=1)
    site.hosts[2].reboot()

    for host in site.hosts:
        assert is_maintenance_page(site.request(host, "/"))
        assert host.run("systemctl is-active mysite-celery", check=False) == "inactive"
    assert "raftdjango rollback" in site.type(None, "raftdjango status", status=1)

    site.type(None, re.findall(r"raftdjango rollback .*", output)[-1])

    site.revert()
    assert site.about()["version"] == site.version
    site.wait_until_healthy()
    site.assert_tasks_run()
    assert_amounts_are_right(site)


def test_rollback_keeps_a_changed_key(site: QuietShop) -> None:
    site.commit_new_version()
    site.type(None, "PAYMENT_KEY=the-second-key raftdjango deploy --env PAYMENT_KEY")
    assert "the-second-key" in (site.lab.laptop.home / SECRETS_FILE).read_text()

    result = site.checkout.raftdjango("rollback", "--yes")

    site.revert()
    site.assert_deployed(result)
    assert "\x1b" not in result.output
    assert {environment(host)["PAYMENT_KEY"] for host in site.hosts} == {"the-second-key"}
