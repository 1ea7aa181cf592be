"""`raftdjango releases`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.cli.command import Command
from raftdjango.hosting.deploy.remote import inspection

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context


class Releases(Command):
    name = "releases"
    examples = ("raftdjango releases",)
    description = "Lists the releases that the machines have retained, starting with the latest."

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        session = context.session
        retained = session.ask_all(lambda machine: machine.call(inspection.list_releases))
        current = session.ask_all(lambda machine: machine.call(inspection.current_release))
        descriptions: dict[str, str] = {}
        for releases in retained.values():
            # A machine that missed a deploy does not know the latest release.
            if descriptions.keys().isdisjoint(list(releases)[:1]):
                descriptions = releases | descriptions
            else:
                descriptions |= releases
        if not descriptions:
            session.console.say("No release has been started yet.")
        for release_id, description in descriptions.items():
            nodes_by_state: dict[str, list[str]] = {}
            for node, releases in retained.items():
                if release_id in releases:
                    state = "current" if current.get(node) == release_id else "retained"
                    nodes_by_state.setdefault(state, []).append(node)
            states = [f"{state} on {', '.join(nodes)}" for state, nodes in nodes_by_state.items()]
            session.console.say(f"{release_id}  {'; '.join(states)}  {description}".rstrip())
