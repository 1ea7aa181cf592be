"""Migrations that the running code would not survive, and rollbacks of those migrations."""

from __future__ import annotations

from tests.system.hosts import faults, image
from tests.system.hosts.clients import new_session
from tests.system.hosts.deployment import CUTOVER_PLAN, nothing_restarts
from tests.system.hosts.shop import DJANGO_VERSION, ShopSite

MODELS = "shop/orders/models.py"


def test_machines_run_the_python_and_django_of_the_project(site: ShopSite) -> None:
    for host in site.hosts:
        about = site.get(host, "/about/")
        assert about["python"].startswith(f"{image.NEWER_PYTHON_VERSION}.")
        assert about["django"].startswith(DJANGO_VERSION)
    site.assert_tasks_run()


def test_boolean_field_is_added_and_its_commit_is_reverted(site: ShopSite) -> None:
    before = site.about()
    site.checkout.append(MODELS, "    is_gift = models.BooleanField(default=False)")
    site.checkout.run("python manage.py makemigrations orders")
    site.commit_new_version()
    migration = site.migrations()[-1]

    with nothing_restarts(site):
        dry_run = site.checkout.deploy("--dry-run")

    assert dry_run.status == 0, dry_run.output
    assert migration in dry_run.output
    assert CUTOVER_PLAN in dry_run.output
    assert site.about() == before

    assert CUTOVER_PLAN in site.deploy()

    migrated = site.about()
    assert "is_gift" in migrated["columns"]
    site.revert()

    with nothing_restarts(site):
        offer = site.checkout.deploy()

    assert offer.status == 1, offer.output
    assert migration in offer.output
    assert "--reverse-migrations" in offer.output
    assert site.about() == migrated

    site.deploy("--reverse-migrations")

    assert site.about() == before


def test_rename_removal_and_data_migration_wait_for_a_task_and_are_rolled_back(
    site: ShopSite,
) -> None:
    before = site.about()
    site.checkout.run(f"sed -i -e s/comment/remark/ -e /coupon/d {MODELS} shop/orders/views.py")
    site.checkout.run("echo yes | python manage.py makemigrations orders")
    site.change_unit(100)
    site.commit_new_version()

    # The task adds euros, so it would corrupt its order if it finished after the migration.
    with faults.Pause("pay_slowly") as task, new_session() as session:
        assert site.clients.place_order(session, "pay_slowly")
        task.wait_until_reached()
        with site.checkout.start_deploy("--drop-data") as deploy:
            deploy.wait_for("shop.orders.tasks.pay_slowly")
            assert site.about() == before
            task.end()
            site.assert_deployed(deploy.wait())

    assert set(site.about()["columns"]) ^ set(before["columns"]) == {"comment", "remark", "coupon"}
    site.assert_no_write_is_lost()
    site.assert_tasks_run()

    rollback = site.checkout.raftdjango("rollback", "--yes", "--reverse-migrations")

    site.revert()
    site.assert_deployed(rollback)
    assert site.about() == before
