"""A SQL shell, a long command, a rollback that restores data, and a lost machine."""

from __future__ import annotations

from tests.system.hosts import faults
from tests.system.hosts.deployment import current_release, invocations
from tests.system.hosts.procedures import query
from tests.system.hosts.quiet_shop import QuietShop
from tests.system.hosts.waiting import wait_until

BACKFILL = (
    "from shop.orders.hooks import reach; reach('backfill'); print('Done: $HOME %n'); exit(3)"
)


def test_dbshell_changes_every_machine(site: QuietShop) -> None:
    site.add_invoice("old.pdf")
    rename = "UPDATE orders_invoice SET document = '{}'\nWHERE document = '{}';"
    count = "SELECT count(*) FROM orders_invoice WHERE document = 'new.pdf'"

    script = f"BEGIN; {rename.format('new.pdf', 'old.pdf')} COMMIT; SELECT missing;"
    output = site.type(None, f'echo "{script}" | raftdjango manage dbshell', status=1)

    assert "no such column" in output
    for host in site.hosts:
        wait_until(lambda host=host: query(host, count) == [1], f"the update on {host}")
    site.type(None, f'raftdjango manage dbshell "{rename.format("old.pdf", "new.pdf")}"')


def test_detached_command_outlasts_the_connection_and_delays_a_stop(site: QuietShop) -> None:
    checkout = site.checkout
    detach = ("manage", "--node=n2", "--detach", "shell", "-c", BACKFILL)
    with faults.Pause("backfill") as backfill:
        started = checkout.raftdjango(*detach)
        assert started.status == 0, started.output
        backfill.wait_until_reached()
        assert "still running" in checkout.raftdjango(*detach).output

        with checkout.start("exec raftdjango stop --node n2 --yes", "stop") as stop:
            stop.wait_for("mysite-manage.service is still running")
            backfill.end()
            stopped = stop.wait()

    assert stopped.status == 0, stopped.output
    site.type(None, "raftdjango start --node n2")
    logs = checkout.raftdjango("logs", "--service=manage").output
    assert "n2 manage: Done: $HOME %n" in logs
    assert "n2 manage: The command shell exited with status 3." in logs
    site.wait_until_healthy()


def test_rollback_discards_later_writes_only_on_request(site: QuietShop) -> None:
    before = site.about()
    site.change_unit(100)
    site.commit_new_version()
    assert "raftdjango restore" not in site.deploy()
    site.hosts[0].run("mysite-manage heartbeat discarded")

    offer = site.checkout.raftdjango("rollback", "--yes")

    assert offer.status == 1, offer.output
    assert "discard all writes since" in offer.output
    assert site.heartbeats("discarded", site.version)

    rollback = site.checkout.raftdjango("rollback", "--yes", "--restore-data", "--run-tasks")

    assert site.heartbeats("discarded", site.version) == {}, rollback.output
    site.revert()
    site.assert_deployed(rollback)
    assert site.about() == before


def test_replacement_gets_the_running_release_instead_of_the_checkout(site: QuietShop) -> None:
    *others, lost = site.hosts
    release = current_release(lost)
    before = [invocations(host) for host in others]
    site.change_unit(7)
    site.commit_new_version()
    site.replace_with_empty_machine(lost)

    question = site.checkout.deploy()
    result = site.checkout.deploy("--machines-only")

    assert question.status == 1, question.output
    assert "--machines-only" in question.output
    site.revert()
    site.assert_deployed(result)
    assert current_release(lost) == release
    assert [invocations(host) for host in others] == before
