"""Helpers that change and inspect the membership of a simulated cluster."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.commands import members
from raftdjango.formats.entries import ApplyResultKind, ChangeMember, MemberRole, TransferLeadership
from raftdjango.node.link.remote import Caller
from raftdjango.ops.dialog import Dialog
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, command, make_table, member
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until, wait_while


@contextmanager
def formed(size, **settings):
    """Yield a settled cluster of this size, with the table `note`."""
    with Cluster(size, **settings) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        cluster.settle()
        yield cluster


def change(cluster, name, body, group=GROUP):
    """Propose a command through one node, and assert that it is applied."""
    client = cluster.client(name, group)
    outcome = client.propose(*command(body, client=client), timeout_s=NODE_TIMEOUT_S)
    assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome


def member_id(cluster, name):
    """Return the Raft id of the named member, according to n1."""
    return member(cluster.status("n1"), name)["member"]


def join(cluster, name, *, observer=False):
    """Start a machine with `--join`, and wait until it is ready. Add the machine if it is new."""
    machine = cluster[name] if name in cluster.names else cluster.add(name)
    machine.joins = True
    machine.observes = observer
    cluster.start(name).await_ready(name)
    machine.joins = machine.observes = False


def wipe(cluster, *names):
    """Kill raftnodes, and give their machines empty disks."""
    cluster.kill(*names)
    for name in names:
        cluster.lose_disk(name)


def make_unheard_successor(cluster):
    """Wipe n3, and cut its outgoing links so that after starting it can only receive."""
    wipe(cluster, "n3")
    cluster.network.cut |= {("n3", "n1"), ("n3", "n2")}
    # Restart the other nodes. A leader that remembered how much of the log the old n3 had would
    # make the new n3 stop accepting messages.
    cluster.kill()
    cluster.start("n1", "n2").leader()


def expect(cluster, name, url):
    """Announce an expected member through n1, as `raftctl add` and `raftctl replace` do."""
    change(cluster, "n1", ChangeMember(f"{name}@", url, role=MemberRole.EXPECTED))


def remove(cluster, name):
    """Remove a member through n1, as `raftctl remove` does, and wait until its row is gone."""
    leaving = member_id(cluster, name)
    change(cluster, "n1", ChangeMember(leaving, role=MemberRole.LEAVING))
    wait_until(lambda: leaving not in stored_members(cluster), f"{name} to be removed")


def transfer(cluster, name):
    """Transfer leadership through n1, as `raftctl transfer` does."""
    change(cluster, "n1", TransferLeadership(member_id(cluster, name)))
    wait_until(lambda: cluster.leader() == name, f"{name} to lead")


def raftctl(cluster, name, subcommand, **options):
    """Run a `raftctl` subcommand on a machine, and confirm its prompts."""
    operation = COMMANDS[subcommand].load()(GROUP, Dialog(), timeout=NODE_TIMEOUT_S, **options)
    # A simulated machine has no Django connection to propose through.
    with mock.patch.object(
        members, "propose", lambda alias, body: change(cluster, name, body, alias)
    ):
        run_command(cluster[name], operation.run)


def ask(cluster, name, request, *, through="n1"):
    """Send a request to a machine, as `raftctl` on `through` would. Return the response."""
    settings = cluster.settings(name)
    caller = Caller.of_machine(cluster.settings(through), GROUP)
    with caller.member(settings.node_id, settings.url) as client:
        return cluster[through].process.run(cluster.begin, client.call_blocking, request).result()


def stored_members(cluster):
    """Return the address and the role of each member id in the database of n1."""
    rows = cluster.rows("n1", "SELECT node_id, url, role FROM raftdjango_member")
    return {node_id: (url, MemberRole(role)) for node_id, url, role in rows}


def voters(cluster, name="n1"):
    """Return the sorted names of the voters, as one node sees them."""
    return sorted(row["id"] for row in cluster.status(name).get("members", ()) if row["voter"])


def await_voters(cluster, *names, seen_by="n1"):
    """Wait until the node `seen_by` reports exactly these voters."""

    def why_not():
        found = voters(cluster, seen_by)
        return "" if found == sorted(names) else f"they are {found}"

    wait_while(why_not, f"the voters {names}")


def await_log(cluster, name, words):
    wait_until(lambda: words in cluster.log_of(name), f"{name} to log {words!r}")


def assert_written(cluster, *writers):
    """Stop the writers, and assert that all running nodes have exactly their notes."""
    acknowledged = sorted(key for writer in writers for key in writer.finish())
    cluster.assert_equal()
    assert acknowledged
    for name in cluster.running:
        assert [key for key, _ in cluster.rows(name)] == acknowledged


def await_writes(*writers):
    """Wait until each writer has written five more notes."""
    due = {writer: len(writer.acknowledged) + 5 for writer in writers}
    wait_until(lambda: all(len(w.acknowledged) >= due[w] for w in writers), "more writes")
