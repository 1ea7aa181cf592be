"""A model of `raftctl restore --request` and `await-restore`, for the machines in `fleet.py`."""

import json
from contextlib import ExitStack

from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.remote import commands, installed
from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.hosting.over_ssh import restore_steps
from raftdjango.hosting.over_ssh.relay import Result
from raftdjango.hosting.over_ssh.session import Session
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.pauses import COMMITTING_EVENT, CONFIRMED_EVENT
from raftdjango.ops.restore.request import RestoreRequest, Source
from tests.raftdjango.hosting.deploy.fleet import PowerLost

MISFIT = "Run 'raftdjango deploy --site shop.production' on your computer."


class Restorer:
    """Restores a site that has a database of uploads, and a main database with migrations."""

    def __init__(self, fleet, monkeypatch):
        self.fleet = fleet
        self.versions = {"files": 0, "default": 0}
        self.is_half_restored = False
        monkeypatch.setattr(restore_steps, "run_raftctl", self._run_restore)
        monkeypatch.setattr(commands, "manage", self._manage)

    def restore(self, schema, *, skip=(), failing_alias=None, drop_data=False):
        """Restore data that has `schema` migrations."""
        fleet = self.fleet
        self._schema = schema
        self._failing_alias = failing_alias
        with ExitStack() as cleanup:
            session = Session(fleet.config, Console(fleet.dialog), cleanup)
            request = DeployRequest(skipped_nodes=skip, drop_data=drop_data)
            restore = RestoreRequest(source=Source(), all_databases=True)
            with restore_steps.locked_machines(session, request) as machines:
                restore_steps.restore_running_site(
                    session, machines, machines[0], restore, fleet.dialog, request=request
                )

    def _run_restore(self, session, machine, arguments, dialog, events):
        assert '"retires_unfit_release": true' in arguments[1]
        events[CONFIRMED_EVENT](None)
        events[COMMITTING_EVENT](self.versions)
        release = self._installed_project(machine)["release"]
        fits = self._installed_project(machine)["schema"] == self._schema
        for alias in self.versions:
            self._reach_commit(machine, alias)
            self.versions = self.versions | {alias: self.versions[alias] + 1}
            self.is_half_restored = alias != "default"
        schema = self.fleet.schema
        schema.applied = self._schema
        schema.retired = {} if fits else {release: "restore"}
        return Result(0, "", {"release_warning": None if fits else MISFIT})

    def _reach_commit(self, machine, alias):
        if not machine.is_up or alias == self._failing_alias:
            raise OperationAborted("The restore has failed.")
        try:
            self.fleet.step("change")
        except PowerLost:
            machine.power_off()
            raise OperationAborted("The connection was lost.") from None

    def _installed_project(self, host):
        self.fleet.enter(host)
        return self.fleet.projects[installed.web_release(host.site)]

    def _manage(self, site, arguments):
        host = self.fleet.current
        project = self._installed_project(host)
        schema = self.fleet.schema
        is_unfit = project["release"] in schema.retired or project["schema"] > schema.applied
        report = json.dumps({"misfit": MISFIT if is_unfit else None})
        before = json.loads(arguments[2])
        count = sum(self.versions[alias] > before[alias] for alias in before)
        outcome = "" if host.raftnode_problem() else ["unchanged", "incomplete", "restored"][count]
        return {"stdout": f"{report}\n{outcome}"}
