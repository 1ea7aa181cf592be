"""`raftsite status` and `raftsite releases`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.remote import commands, inspection
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.remote.inspection import Report
    from raftdjango.hosting.raftsite.session import Session

STATUS_ARGUMENTS = ["raftctl", "status", "--check", "--skip-checks", "--timeout=10"]
STATE_PHRASES = {"failed": "has failed", "inactive": "is stopped"}


def show_status(session: Session) -> None:
    """Show the machines and the cluster. Raise `OperationAborted` if anything is wrong."""
    reports = session.ask_all(lambda machine: machine.call(inspection.get_report))
    has_problems = False
    for node in session.nodes:
        problems = ["This machine is unavailable."]
        if report := reports.get(node):
            session.console.say(f"{node}: {_describe_release(report)}")
            problems = _find_problems(report)
        for problem in problems:
            has_problems = True
            session.console.say(f"{node}: {problem}")
    if len({report["release"] for report in reports.values()}) > 1:
        has_problems = True
        session.console.say(
            "The machines run different releases. Unless a deploy is in progress, deploy again."
        )
    if not _show_cluster(session) or has_problems:
        raise OperationAborted(
            "The site has the problems shown above. To read its logs, run this command with "
            "'logs' instead of 'status'."
        )


def _describe_release(report: Report) -> str:
    if report["release"] is None:
        return "No release has been started yet."
    description = f" ({report['description']})" if report["description"] else ""
    return f"Release {report['release']}{description}."


def _find_problems(report: Report) -> list[str]:
    problems = [
        f"{unit} {STATE_PHRASES.get(state, f'is {state}')}."
        for unit, state in report["unit_states"].items()
    ]
    if report["maintenance"] is not None:
        problems.append(f"This machine is in maintenance. {report['maintenance']}".strip())
    elif report["has_missed_deploy"]:
        problems.append(
            "This machine has missed a deploy, so it leaves visitors and tasks to other machines. "
            "Deploy again without --skip."
        )
    elif not report["is_in_service"]:
        problems.append("The web server is not serving visitors.")
    return problems


def _show_cluster(session: Session) -> bool:
    """Show the output of `raftctl status`, and return whether the cluster is healthy."""
    machine = session.choose(session.machines())
    with errors_of(machine.node):
        result = machine.call(commands.manage, STATUS_ARGUMENTS)
    session.console.say(f"\nThe cluster, as seen from {machine.node}:\n{result['stdout']}".rstrip())
    error = result["stderr"].strip().removeprefix("CommandError: ")
    if error not in result["stdout"]:  # The error of --check repeats the first line.
        session.console.warn(error)
    return result["status"] == 0


def show_releases(session: Session) -> None:
    """List the retained releases, with the machines that run or have each of them."""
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
