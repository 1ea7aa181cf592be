"""A model of the databases' migrations, for the machines in `fleet.py`.

A project's `schema` is the number of its migrations, and its code works only with that schema.
"""

from itertools import product

from raftdjango.backends.node_client.retirement import skipped_id
from raftdjango.hosting.cutover.migrating import choose_fit, find_partial_step
from raftdjango.hosting.deploy.migration_plan import MigrationPlan
from raftdjango.hosting.deploy.remote.system import StepFailed


def migration_step(number, **fields):
    return {
        "alias": "default",
        "app": "shop",
        "name": str(number),
        "is_backward": False,
        "hazard": "It renames a column.",
        "is_atomic": True,
        "records": [["shop", str(number)]],
        "drops": [],
        **fields,
    }


class Schema:
    """A substitute for `make_plan()` and `manage.py raftcutover`."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.applied = 0
        self.failing_migration = None
        self.is_atomic = True
        self.drops = []
        self.retired = {}
        self.preloaded = None
        self.applied_on = {}
        """The migrations that each node has waited for. A slow node may not have applied any others."""
        self._results = {}

    def make_plan(self, machine, config, release_id, *, keep_migrations=False):
        projects = self.fleet.projects
        wanted = projects.get(release_id, self.fleet.project)["schema"]
        if wanted >= self.applied or keep_migrations:
            numbers = range(self.applied + 1, wanted + 1)
            return MigrationPlan(
                [
                    migration_step(number, is_atomic=self.is_atomic, drops=self.drops)
                    for number in numbers
                ]
            )
        numbers = range(self.applied, wanted, -1)
        newest = max(projects, key=lambda release: projects[release]["schema"])
        steps = [migration_step(number, is_backward=True, drops=["a column"]) for number in numbers]
        return MigrationPlan(steps, {"release": newest, "commands": []})

    def call(self, site, release_id, action, argument, failure):
        if action == "load":
            if self.fleet.projects[release_id]["crashes"] == "import":
                raise StepFailed(failure)
            return None
        if self.fleet.current.raftnode_problem():
            raise StepFailed(failure)
        result = None if action == "catch_up" else getattr(self, f"_{action}")(argument)
        self.applied_on[site.node] = self.applied
        return result

    def _reinstate(self, release_id):
        self.retired.pop(release_id, None)
        for node in self.fleet.hosts:
            self.retired.pop(skipped_id(node, release_id), None)

    def _skip(self, arguments):
        for node, release in product(arguments["nodes"], arguments["outdated"]):
            self.retired[skipped_id(node, release)] = arguments["release"]

    def _reverse(self, job):
        assert self.preloaded == (self.fleet.current.node, job["id"])
        assert self._results.setdefault(job["id"]) is None
        self.retired = dict.fromkeys(job["retired"], job["id"]) | self.retired
        for step in job["steps"]:
            self.fleet.step("change")
            if int(step["name"]) == self.failing_migration:
                raise StepFailed("The migration raised an exception.")
            if not self._is_done(step):
                self.applied += -1 if step["is_backward"] else 1

    def _migrate(self, job):
        self._reverse(job)
        self.fleet.step("change")
        return self._conclude(job) | {"indexes": {"default": self.applied}}

    def _is_done(self, step):
        return (self.applied >= int(step["name"])) != step["is_backward"]

    def _conclude(self, job):
        if self._results.setdefault(job["id"], "previous") is None:
            fit = choose_fit(job["steps"], self._is_done)
            self._results[job["id"]] = fit
            if fit == "previous":
                self.retired = {key: by for key, by in self.retired.items() if by != job["id"]}
            if fit == "new":
                self._reinstate(job["release"])
                project = self.fleet.projects[job["release"]]
                self.fleet.migrated |= {(name, project["version"]) for name in job["aliases"]}
        point = {"node": None, "source": f"--as-of={7 + list(self._results).index(job['id'])}"}
        return {
            "fit": self._results[job["id"]],
            "restore_points": {"default": point},
            "partial_step": find_partial_step(job["steps"], self._is_done),
        }
