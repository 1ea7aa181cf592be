"""The `admit-plain` subcommand, which prepares a cluster for a rollback to release 0.9."""

from __future__ import annotations

from raftdjango.conf import get_settings, group_of
from raftdjango.data_dir import plain_peers
from raftdjango.node.link.calls import AdmitPlainPeers
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import get_overview
from raftdjango.ops.repair.recover import check_user
from raftdjango.ops.subcommands.operation import Operation

UNKNOWN_CALL = "http_404"
"""The error code from a member that runs release 0.9, and so has never rejected such peers."""


class AdmitPlain(Operation):
    name = "admit-plain"
    help = "Accept unencrypted peers again, before a rollback to raftdjango 0.9."
    description = (
        "Lets every member exchange unencrypted messages with nodes that run raftdjango 0.9. "
        "After an hour, the members reject such nodes again as soon as no member runs 0.9."
    )
    accepts_database = False

    def run(self) -> None:
        check_user()
        settings = get_settings()
        # This comes first, so that it also works if this machine cannot reach any other.
        plain_peers.readmit(settings.data_dir)
        rows = get_overview(self.alias).status["members"]
        members = {row["id"]: row["address"] for row in rows} or settings.nodes
        failures = [
            f"Node {name}: {reason}"
            for name, address in members.items()
            if name != settings.node_id and (reason := self._ask(name, address))
        ]
        if failures:
            raise OperationAborted(
                "\n".join(
                    [
                        *failures,
                        "These nodes may still reject unencrypted peers, but the other members "
                        "admit them. Run this command on each of these nodes too, unless that "
                        "node will start with raftdjango 0.9.",
                    ]
                )
            )
        self.dialog.report({"nodes": sorted(members)})
        self.dialog.say(
            "The members now accept unencrypted peers that run raftdjango 0.9. Begin the rollback "
            "within an hour."
        )

    def _ask(self, name: str, address: str) -> str | None:
        """Ask another member to admit such peers, and return the reason if that fails."""
        caller = Caller.of_machine(get_settings(), group_of(self.alias))
        try:
            with caller.member(name, address, self.options.timeout) as member:
                member.call_blocking(AdmitPlainPeers())
        except CallFailed as error:
            return None if error.code == UNKNOWN_CALL else error.detail
        return None
