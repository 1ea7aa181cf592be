"""Connect to the machines, and check everything that can be checked before the site is touched."""

from __future__ import annotations

import secrets
import zlib
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import settings

from raftcore.quorum import majority
from raftdjango.conf import HEARTBEAT_VARIABLE, NODE_ID_VARIABLE, replicated_aliases
from raftdjango.hosting.deploy import cluster, old_versions, ssh, staging
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.environment import parse_env_file
from raftdjango.hosting.deploy.machine import Machine
from raftdjango.hosting.deploy.remote import mail_server, raftnode, releases, server, survey
from raftdjango.hosting.deploy.remote.resources import measure_resources
from raftdjango.integration.checks.email_settings import SMTP_BACKEND, find_routes
from raftdjango.integration.checks.lenient_settings import database_name_setting
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER
from raftdjango.utils.files.space import bytes_to_keep_free
from raftdjango.utils.manual import help_command
from raftdjango.utils.sizing import AUTO, MachineSize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from contextlib import ExitStack

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.remote.records import Release
    from raftdjango.hosting.deploy.remote.resources import Resources
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest

USER_IDS = range(500, 900)
"""The part of Debian's range for system users that its packages are least likely to reach."""

DEFAULT_MAIL_SERVER = ("localhost", 25)
"""A system check warns about this server. It may also stand in for a variable that only the
machines have."""

MIB = 2**20
# The following estimates are in MiB, and are based on cookiecutter-django. A project may need less,
# and a deploy may be urgent, so a shortage never stops the deploy.
BASE_MEMORY = 350
"""The operating system, the proxy and the commands that a deploy runs."""
SERVICE_MEMORY = 75
FORKED_PROCESS_MEMORY = 35
RELEASE_SPACE = 1024
"""A new release with its packages and, in the first deploy, Python and Caddy."""


def connect(
    config: Config,
    nodes: Sequence[str],
    console: Console,
    cleanup: ExitStack,
    *,
    trust_new_hosts: bool,
) -> list[Machine]:
    """Log in to the machines. This takes them in turn, because it may ask questions."""

    def say(node: str, text: str) -> None:
        console.say(f"{node}: {text}")

    machines = []
    errors = {}
    for node in nodes:
        destination = config.ssh_destination(node)
        try:
            with console.progress_paused():
                connection = ssh.Connection(destination, trust_new_hosts=trust_new_hosts)
        except OperationAborted as error:
            errors[node] = f"{node}: {error}"
            continue
        machine = Machine(config.site(node), connection, partial(say, node))
        cleanup.callback(machine.close)
        machines.append(machine)
    if errors:
        advice = login_advice(list(errors), len(machines), len(config.nodes))
        raise OperationAborted("\n".join([*errors.values(), advice]))
    return machines


def login_advice(failed_nodes: Sequence[str], connected_count: int, node_count: int) -> str:
    """Return what to do about failed logins."""
    advice = (
        "To log in at another address or as another user, set DEPLOY['SSH'] or DEPLOY['SSH_USER']."
    )
    options = " ".join(f"--skip {node}" for node in failed_nodes)
    if connected_count >= majority(node_count):
        return f"{advice}\nTo continue with only the other machines, add: {options}"
    return advice


def check_skipped_versions(
    machines: Sequence[Machine], release_by_node: Mapping[str, Release], skipped: Sequence[str]
) -> None:
    """Raise `OperationAborted` if the first raftnode that answers knows an old skipped machine."""
    for machine in machines:
        with errors_of(machine.node):
            statuses = machine.call(releases.get_statuses, release_by_node[machine.node])
        if statuses:
            old_versions.check_skipped(statuses, skipped)
            return


def skip_problem(
    machines: Sequence[Machine], release_by_node: Mapping[str, Release], skipped: Sequence[str]
) -> str | None:
    """Return an error message if too many skipped machines are down to restart another one."""
    for machine in machines:
        release = release_by_node[machine.node]
        with errors_of(machine.node):
            build = machine.call(releases.find_build, release["id"])
            if build and staging.has_other_variables(build, release):
                continue  # The record is outdated until the release has been staged.
            reason = machine.call(raftnode.restart_reason, release["id"])
            if reason is None:
                continue
            statuses = machine.call(releases.get_statuses, release)
        if down := cluster.needed_for_restart(statuses, machine.node, skipped):
            return (
                f"Without {', '.join(down)}, writes would stop while the raftnode on "
                f"{machine.node} restarts. {reason} The site was not changed. "
                f"{keeping_advice(machines, release['id'])}Repair or replace the skipped machines "
                "first or, to accept a short outage, add: --allow-downtime"
            )
    return None


def keeping_advice(machines: Sequence[Machine], release_id: str) -> str:
    """Return advice that precedes other remedies, or "" if some raftnode must restart anyway."""

    def can_keep(machine: Machine) -> bool:
        reason = machine.call(raftnode.restart_reason, release_id)
        return reason == machine.call(raftnode.find_doubt, release_id)

    if not all(on_each(machines, can_keep).values()):
        return ""
    return (
        "The deploy found no change that affects the raftnodes. If you have changed only pages, "
        "tasks and models, add --keep-raftnodes to leave them running. Otherwise, they must "
        "restart. "
    )


def decide_restarts(
    machines: Sequence[Machine], release_by_node: Mapping[str, Release], request: DeployRequest
) -> None:
    """Decide which raftnodes the built release will restart, and say why."""
    # A single server lets its requests wait, whereas either of two servers has the deciding vote.
    can_spare = not request.skipped_nodes and len(machines) != 2

    def decide(machine: Machine) -> None:
        release = release_by_node[machine.node]
        options = {"is_requested": request.restart_raftnodes, "keep": request.keep_raftnodes}
        machine.call(raftnode.examine, release, can_spare=can_spare, **options)
        if reason := machine.call(raftnode.restart_reason, release["id"]):
            machine.say(f"The raftnode must restart. {reason}")
        elif request.keep_raftnodes and (doubt := machine.call(raftnode.find_doubt, release["id"])):
            machine.say(f"The raftnode keeps running because of --keep-raftnodes. {doubt}")

    on_each(machines, decide)


def lock_and_survey(config: Config, machines: Sequence[Machine]) -> dict[str, MachineState]:
    """Keep other deploys away from the machines, and return the state of each."""
    on_each(machines, lambda machine: machine.start())
    lock(machines)
    on_each(machines, old_versions.check_machine)
    return survey_machines(config, machines)


def lock(machines: Sequence[Machine]) -> None:
    """Take the deploy lock of each machine, until its connection is closed."""
    deploy_id = secrets.token_hex(8)
    # Every deploy takes the locks in the same order, so two deploys cannot deadlock.
    for machine in sorted(machines, key=lambda machine: machine.node):
        with errors_of(machine.node):
            machine.call(server.lock, deploy_id)


def survey_machines(config: Config, machines: Sequence[Machine]) -> dict[str, MachineState]:
    """Return the state of each machine."""
    return on_each(machines, lambda machine: machine.call(survey.get_state, config.all_packages))


def check_network(
    config: Config, machines: Sequence[Machine], states: Mapping[str, MachineState]
) -> None:
    """Check that the raftnodes' ports are free, and that each machine can reach all of them."""
    all_urls = list(config.nodes.values())
    is_listening = on_each(machines, lambda machine: machine.call(survey.open_ports, all_urls))
    urls = {node: config.nodes[node] for node in is_listening if is_listening[node]}
    on_each(machines, lambda machine: machine.call(survey.check_connections, urls))
    on_each(machines, lambda machine: machine.call(survey.close_ports))
    _check_can_be_joined(states, is_listening)


def _check_can_be_joined(
    states: Mapping[str, MachineState], is_listening: Mapping[str, bool]
) -> None:
    """Keep new machines from looking for the site at an address that it does not use yet.

    They start before the running raftnodes get the new settings, and could form a second cluster.
    """
    new = [node for node in states if not states[node]["has_raftnode"]]
    running = [node for node in states if states[node]["is_raftnode_running"]]
    if new and running and not any(map(is_listening.get, running)):
        raise OperationAborted(
            f"{', '.join(new)} could not join the site, because no running raftnode listens at "
            f"its address in NODES. Nothing was changed. To give {', '.join(running)} a new "
            "address, deploy that change first, and add machines in the next deploy."
        )


def read_environment(machine: Machine, state: MachineState) -> dict[str, str]:
    """Return a machine's variables, after checking that it is the node that `NODES` says it is."""
    with errors_of(machine.node):
        variables = parse_env_file(state["env_file"] or "", str(machine.site.env_file))
        installed_node = variables.get(NODE_ID_VARIABLE, machine.node)
        if installed_node != machine.node:
            raise OperationAborted(
                f"This machine was installed as {installed_node}, and a node cannot be renamed. "
                f"Keep the id {installed_node} for its address in 'machines' or NODES, and in "
                "DEPLOY['SSH']. Give any new machines new ids."
            )
    return variables


def choose_user_id(name: str, states: Iterable[MachineState]) -> int:
    """Return the id for the site's user on the machines that don't have that user yet.

    A network file system identifies users by their id, so the id should be the same everywhere. It
    is derived from the name, so that new machines can read the archive after all others are lost.
    """
    existing_ids = []
    used_ids: set[int] = set()
    for state in states:
        if state["user_id"] is None:
            used_ids.update(state["used_ids"])
        else:
            existing_ids.append(state["user_id"])
    if 0 in existing_ids:
        raise OperationAborted("The site must not run as root. Choose another DEPLOY['NAME'].")
    start = zlib.crc32(name.encode()) % len(USER_IDS)
    candidates = [*existing_ids, *USER_IDS[start:], *USER_IDS[:start]]
    return next(user_id for user_id in candidates if user_id not in used_ids)


def is_first_start(machines: Sequence[Machine]) -> bool:
    """Return whether no release has served yet, which is also true after a failed deploy."""
    return not any(on_each(machines, lambda machine: machine.call(releases.history)).values())


class MailProbe:
    """Tries the mail server from each machine, while the deploy does other work."""

    def __init__(self, machines: Sequence[Machine]) -> None:
        self._machines = machines
        self._server = _find_mail_server()
        if server := self._server:
            on_each(machines, lambda machine: machine.call(mail_server.start_mail_probe, *server))

    def warn_if_unreachable(self, console: Console) -> None:
        """Wait for the results, and name the machines that cannot send alerts."""
        if self._server is None:
            return
        host, port = self._server
        test_command = COMPUTER.command("alerts", "--test")
        errors = on_each(self._machines, lambda item: item.call(mail_server.finish_mail_probe))
        for error in dict.fromkeys(filter(None, errors.values())):
            nodes = ", ".join(node for node in errors if errors[node] == error)
            console.warn(
                f"{nodes}: No alerts can be sent from here, because the mail server {host} cannot "
                f"be reached on port {port} ({error}). Many hosting providers block ports 25, 465 "
                "and 587. Ask yours to open the port, or use another port of your mail service, "
                f"such as 2525. Then deploy, and run '{test_command}'."
            )


def _find_mail_server() -> tuple[str, int] | None:
    """Return the SMTP server that alerts depend on, according to this computer's settings."""
    routes = find_routes() if settings.ADMINS else []
    if not routes or routes[0].backend != SMTP_BACKEND:
        return None
    try:
        backend = routes[0].connect()  # This only creates the object.
        server = (str(backend.host), int(backend.port))
    except Exception:  # The settings may be incomplete without the machines' variables.
        return None
    return server if server[0] and server != DEFAULT_MAIL_SERVER else None


def recommend_heartbeat(variables: Mapping[str, str], console: Console) -> None:
    """Tell the operator of a single machine how to learn of its failure."""
    if not variables.get(HEARTBEAT_VARIABLE):
        console.say(
            "A single machine cannot alert you while it is down. Create a check at a heartbeat "
            f"service such as Healthchecks.io, export its URL as {HEARTBEAT_VARIABLE}, and run "
            f"'{COMPUTER.command('deploy', '--env', HEARTBEAT_VARIABLE)}'. For details, run "
            f"'{help_command('guides/monitoring')}'."
        )


def warn_if_too_small(config: Config, machines: Sequence[Machine], console: Console) -> None:
    """Display a warning for each shortage on each machine."""
    databases = [database_name_setting(alias) for alias in replicated_aliases()]
    measured = on_each(machines, lambda machine: machine.call(measure_resources, databases))
    for node, resources in measured.items():
        for shortage in find_shortages(config, resources):
            console.warn(f"{node}: {shortage}")


def find_shortages(config: Config, resources: Resources) -> Iterator[str]:
    """Yield a message for each resource of which a machine has too little."""
    size = MachineSize(resources["memory_bytes"], resources["cores"])
    memory = size.memory_bytes // MIB
    if memory < (needed := _needed_memory(config, size)):
        advice = "Use a larger machine."
        smallest = replace(config, workers=1, celery_concurrency=1)
        if not config.web and memory >= _needed_memory(smallest, size):
            advice += " Alternatively, lower DEPLOY['WORKERS'] and DEPLOY['CELERY_CONCURRENCY']."
        yield (
            f"This machine has {memory:,} MiB of memory, but the site needs about {needed:,} MiB "
            f"during a deploy. Linux may kill some of its processes. {advice}"
        )
    for disk in resources["disks"]:
        needed = bytes_to_keep_free(disk["largest_database_bytes"]) // MIB
        if disk["has_releases"]:
            needed += RELEASE_SPACE
        if (free := disk["free_bytes"] // MIB) < needed:
            yield (
                f"The disk that contains {disk['path']} has {free:,} MiB free, but deploys, "
                f"backups and restores need about {needed:,} MiB. Free some space, or enlarge the "
                "disk."
            )


def _needed_memory(config: Config, size: MachineSize) -> int:
    services = ["raftnode", "web", "alerts", *config.processes]
    workers = config.workers
    forked = size.web_workers(config.max_auto_workers) if workers == AUTO else int(workers)
    if config.celery or getattr(settings, "CELERY_BROKER_URL", ""):
        services.append("celery")
        forked += _task_processes(config, size)
        if apps.is_installed("raftdjango.celery"):
            services.append("beat")
    return BASE_MEMORY + SERVICE_MEMORY * len(services) + FORKED_PROCESS_MEMORY * forked


def _task_processes(config: Config, size: MachineSize) -> int:
    for count in (config.celery_concurrency, getattr(settings, "CELERY_WORKER_CONCURRENCY", None)):
        if isinstance(count, int) and count:
            return count
    return size.task_processes(config.max_auto_workers)
