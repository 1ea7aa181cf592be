"""Run the functions of `raftdjango.integration.migration_analysis` in the releases on a machine."""

from __future__ import annotations

from importlib.resources import files
from typing import TYPE_CHECKING, Any, TypeVar, cast

from django.core.exceptions import ImproperlyConfigured

from raftdjango.hosting.deploy import old_versions
from raftdjango.hosting.deploy.environment import parse_env_file
from raftdjango.hosting.deploy.remote import analysis, installed
from raftdjango.integration import migration_analysis
from raftdjango.integration.migration_analysis import databases, history, pending
from raftdjango.integration.migration_analysis.reports import MigrationProblem
from raftdjango.integration.migration_analysis.schema import managed_tables
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.installed import Code
    from raftdjango.integration.migration_analysis.reports import Catalog, Gap, PendingReport

R = TypeVar("R")
SENT_NAME = "_raftdjango_analysis"
"""The name of the package in a release's Python, where it must not replace the release's own."""


class Releases:
    """The releases on a machine. `target_id` is being deployed, or is None in a dry run."""

    def __init__(self, machine: Machine, target_id: str | None) -> None:
        self._machine = machine
        self._target_id = target_id
        self._versions = machine.call(analysis.list_versions)
        self.code = {
            name: machine.call(analysis.get_code, name)
            for name, version in self._versions.items()
            if not old_versions.is_too_old(version)
        }
        stored = machine.call(analysis.read_record, analysis.CATALOGS)
        self._catalogs = {name: stored[name] for name in self.code if name in stored}

    def call(self, code: Code, function: Callable[..., R], *args: Any) -> R:
        """Call a function in a new Django process of the given code."""
        request = make_request(function, *args)
        environment = parse_env_file(code["env_file"], str(self._machine.site.env_file))
        response = self._machine.call(analysis.run_script, code, environment, request)
        if "problem" in response:
            raise MigrationProblem(response["problem"])
        return cast("R", response["result"])

    def analyze_target(self, listed: list[str]) -> PendingReport:
        """Analyze the code to be deployed, for the given `MIGRATE` setting."""
        raftnode = self._machine.call(installed.find_code, self._machine.site.raftnode_unit)
        if self._target_id is None:
            _check_local_migrations()
            aliases = databases.migrated_aliases(listed)
            if raftnode is None:
                return pending.analyze({alias: databases.empty_state() for alias in aliases})
            states = self.call(raftnode, databases.read_states, aliases, managed_tables())
            return pending.analyze(states)
        layout = raftnode["layout"] if raftnode else None
        groups = list(layout["groups"].values()) if layout else None
        report = self.call(self.code[self._target_id], pending.read_and_analyze, listed, groups)
        self._store(self._target_id, report["catalog"])
        return report

    def find_running_gaps(self, target: PendingReport) -> list[Gap]:
        """Return the gaps that the web server's code has in the same databases."""
        web = self._machine.call(installed.find_code, self._machine.site.web_unit)
        if web is None:
            return []
        try:
            return self.call(web, pending.find_gaps, target["databases"])
        except (MigrationProblem, OperationAborted):
            return []

    def catalogs(self, warn: Callable[[str], None]) -> dict[str, Catalog]:
        """Return the migrations of each release, starting with the release in service.

        Many databases have rows of migrations that were deleted long ago. The catalogs are stored
        so that those rows don't make every deploy start every release.
        """
        for name, version in self._versions.items():
            if name not in self.code:
                reason = old_versions.describe_release(name, version)
                warn(f"{reason} Its migrations were not checked. A later deploy will delete it.")
        for name in [name for name in self.code if name not in self._catalogs]:
            try:
                self._store(name, self.call(self.code[name], history.read_catalog))
            except OperationAborted:
                # A broken release must not prevent the deploy that replaces it.
                warn(f"Release {name} cannot be loaded, so its migrations were not checked.")
        return {name: self._catalogs[name] for name in self.code if name in self._catalogs}

    def _store(self, name: str, catalog: Catalog) -> None:
        self._catalogs[name] = catalog
        if self._target_id is not None:
            self._machine.call(analysis.write_record, analysis.CATALOGS, self._catalogs)

    def unused_aliases(self) -> set[str]:
        """Return the target's databases that the machine's web server is known not to use."""
        web = self._machine.call(installed.find_code, self._machine.site.web_unit)
        old = web["layout"] if web else None
        new = self.code[self._target_id]["layout"] if self._target_id else None
        if old is None or new is None:
            return set()
        return {
            alias
            for alias, location in new["databases"].items()
            if alias not in old["databases"] and location not in old["databases"].values()
        }


def _check_local_migrations() -> None:
    try:
        history.load_files()
    except (ImportError, ImproperlyConfigured) as error:
        raise OperationAborted(
            "A dry run loads the migrations on your computer, with the production settings, and "
            f"that failed: {error}\nIf a package is missing, install your production requirements "
            "on your computer."
        ) from error


def make_request(function: Callable[..., Any], *args: Any) -> dict[str, Any]:
    """Return the request with which `remote/project_script.py` calls a function of the analysis."""
    return {
        "sources": _read_sources(),
        "module": function.__module__.replace(migration_analysis.__name__, SENT_NAME),
        "function": function.__name__,
        "args": args,
    }


def _read_sources() -> dict[str, str]:
    sources = {}
    for file in files(migration_analysis).iterdir():
        if file.name.endswith(".py"):
            name = f"{SENT_NAME}.{file.name.removesuffix('.py')}"
            sources[name.removesuffix(".__init__")] = file.read_text(encoding="utf-8")
    return sources
