"""Log in to the machines that are up, and choose the best one for a command."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from raftdjango import __version__
from raftdjango.formats.wire.releases import is_at_least
from raftdjango.hosting.deploy import environment, old_versions, ssh
from raftdjango.hosting.deploy.machine import Machine
from raftdjango.hosting.deploy.remote import inspection
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from contextlib import ExitStack

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console

R = TypeVar("R")

NO_MACHINE = "No machine is available. Fix the errors shown above, and run the command again."


class Session:
    """The connections of one command. A machine that fails causes only a warning."""

    def __init__(
        self,
        config: Config,
        console: Console,
        cleanup: ExitStack,
        node: str | None = None,
        *,
        trust_new_hosts: bool = False,
    ) -> None:
        if node is not None and node not in config.nodes:
            raise UsageError(
                f"--node names {node}, which is not in NODES. Choose from: "
                f"{', '.join(config.nodes)}."
            )
        self.config = config
        console.show_domains(self.config.domains)
        self.console = console
        self.nodes = [node] if node else list(config.nodes)
        self.variables: dict[str, dict[str, str]] = {}
        """The environment variables of each machine that has been reached."""
        self.failures: dict[str, str] = {}
        """The error of each machine that is no longer used."""
        self.warns_of_failures = True
        self.stopped_node: str | None = None
        """The node that `choose()` has returned although the operator has stopped it."""
        self._cleanup = cleanup
        self._trust_new_hosts = trust_new_hosts
        self._machines: dict[str, Machine] = {}
        self._versions: dict[str, list[str]] = {}

    def machines(self, *, whole_site: bool = False) -> Iterator[Machine]:
        """Yield the available machines. Log in to each in turn, because `ssh` may ask questions.

        `whole_site` includes the machines that `--node` has not selected.
        """
        for node in self.config.nodes if whole_site else self.nodes:
            if node not in {*self._machines, *self.failures}:
                with self.tolerating_failure(node):
                    self._machines[node] = self._connect(node)
            if node not in self.failures:
                yield self._machines[node]
        if self.failures.keys() >= set(self.nodes):
            raise OperationAborted(NO_MACHINE)

    def ask_all(self, question: Callable[[Machine], R]) -> dict[str, R]:
        """Return the answer of each available machine."""
        answers = {}
        for machine in self.machines():
            with self.tolerating_failure(machine.node):
                answers[machine.node] = question(machine)
        return answers

    def choose(self, machines: Iterable[Machine]) -> Machine:
        """Return the first machine that is in service, or else the one that comes closest.

        Management commands are also needed to repair a site that has no machine in service.
        """
        ranks = {}
        stopped = set()
        for machine in machines:
            with self.tolerating_failure(machine.node):
                state = machine.call(inspection.get_availability)
                if not state["is_installed"]:
                    raise _not_installed()
                ranks[machine] = (state["is_raftnode_ready"], state["is_in_service"])
                if all(ranks[machine]):
                    return machine
                if state["is_stopped"] and not state["is_raftnode_ready"]:
                    stopped.add(machine)
        if not ranks:
            raise OperationAborted(NO_MACHINE)
        best = max(ranks, key=ranks.__getitem__)
        if best in stopped:
            self.stopped_node = best.node
            # The machine itself would advise a start that lets the visitors back in.
            self.console.warn(
                f"Using {best.node}, although that machine is stopped. To use the databases while "
                f"the site stays stopped, {COMPUTER.instruction('start', '--raftnodes-only')}."
            )
        else:
            self.console.warn(f"Using {best.node}, although that machine is not fully in service.")
        return best

    def check_is_upgraded(self, machine: Machine, command: str) -> None:
        """Raise `OperationAborted` if a machine runs an earlier release than this computer."""
        for version in self._versions.get(machine.node, ()):
            if version and not is_at_least(version, __version__):
                raise OperationAborted(
                    f"Nothing was changed, because {machine.node} runs raftdjango {version}, "
                    f"whose {command} command takes other arguments. To upgrade the machines, "
                    f"{COMPUTER.instruction('deploy')}. Until then, run this command with "
                    f"raftdjango {version} on your computer."
                )

    @contextmanager
    def tolerating_failure(self, node: str) -> Iterator[None]:
        """Turn a machine's error into a warning, and stop using that machine."""
        try:
            yield
        except OperationAborted as error:
            self.failures[node] = str(error)
            if self.warns_of_failures:
                self.console.warn(f"{node}: {error}")

    def _connect(self, node: str) -> Machine:
        site = self.config.site(node)
        destination = self.config.ssh_destination(node)
        with self.console.progress_paused():
            connection = ssh.Connection(destination, trust_new_hosts=self._trust_new_hosts)
        machine = Machine(site, connection, lambda text: self.console.warn(f"{node}: {text}"))
        self._cleanup.callback(machine.close)
        if not machine.check_system():
            raise _not_installed()
        machine.start()
        text = machine.call(inspection.read_env_file)
        if not text:
            raise _not_installed()
        self._versions[node] = old_versions.check_machine(machine)
        self.variables[node] = environment.parse_env_file(text, str(site.env_file))
        self.console.hide(environment.secret_values(self.variables[node]))
        return machine


def _not_installed() -> OperationAborted:
    return OperationAborted(
        f"The site is not installed on this machine. Run '{COMPUTER.command('deploy')}'. If you "
        f"have lost all machines, run '{COMPUTER.command('restore', 'latest')}' instead."
    )
