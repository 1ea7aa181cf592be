"""A deploy does not install code that the operator may not intend. The checkout is real."""

import os
import re

import pytest

from raftdjango.hosting.deploy import source
from raftdjango.hosting.deploy.machine_changes import copy_machines
from raftdjango.hosting.deploy.remote import releases
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.fleet import WEB, deploy_until, starts
from tests.raftdjango.hosting.deploy.operator import Operator

pytestmark = pytest.mark.extended

ELSEWHERE = "https://elsewhere.invalid:7001"


class Project:
    """A repository whose settings list the fleet's machines, and whose first commit is deployed."""

    def __init__(self, fleet, root, monkeypatch):
        for name in [name for name in os.environ if name.startswith("GIT_")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
        self.fleet = fleet
        self.root = root
        self.operator = Operator(fleet, monkeypatch)
        self.git = source.Checkout(root, root).git
        monkeypatch.setattr(source, "find_checkout", lambda: source.Checkout(root, root))
        self.git("init")
        self.git("config", "user.name", "Developer")
        self.git("config", "user.email", "developer@example.com")
        (root / "views.py").write_text("finished = True\n")
        self.commit()
        self.release = fleet.deploy(2)["release"]

    def commit(self):
        (self.root / "settings.py").write_text(self.fleet.settings_text())
        self.git("add", ".")
        self.git("commit", "--allow-empty", "--message=Change")

    def edit_code(self):
        (self.root / "views.py").write_text("finished = False\n")
        self.fleet.project["version"] = 3


@pytest.fixture
def project(fleet, tmp_path, monkeypatch):
    return Project(fleet, tmp_path, monkeypatch)


def change_machines(project, change):
    fleet = project.fleet
    if change == "remove":
        del fleet.config.nodes["n3"], fleet.hosts["n3"], fleet.members["n3"]
    else:
        fleet.add_host("n4" if change == "add" else "n2", ELSEWHERE if change == "move" else None)
    project.commit()


def test_replacement_gets_the_running_release_and_the_others_are_not_restarted(project, fleet):
    project.edit_code()
    fleet.project["schema"] = 1
    fleet.add_host("n1")
    before = starts(fleet)
    fleet.require_availability()

    assert "Would apply" not in project.operator.type("deploy --machines-only --dry-run")
    project.operator.type("deploy --machines-only")

    fleet.assert_deployed(2)
    assert {host.running[WEB]["release"] for host in fleet.hosts.values()} == {project.release}
    assert starts(fleet) | {"n1": []} == before
    assert fleet.schema.applied == 0


@pytest.mark.parametrize("change", ["replace", "move", "add", "remove"])
def test_yes_does_not_install_other_code_with_a_change_of_machines(project, fleet, change):
    project.edit_code()
    change_machines(project, change)
    assert "which the site runs: project.json." in project.operator.type("deploy --dry-run")
    before = starts(fleet)
    with pytest.raises(OperationAborted, match=r"(?s)--machines-only.*--machines-and-code"):
        project.operator.type("deploy --yes --allow-downtime")
    assert starts(fleet) == before

    project.operator.type("deploy --yes --allow-downtime --machines-only")
    fleet.assert_deployed(2)
    project.operator.type("deploy --allow-downtime")
    fleet.assert_deployed(3)


def test_a_script_can_change_the_machines_and_the_code_in_one_deploy(project, fleet):
    project.edit_code()
    change_machines(project, "add")
    project.operator.type("deploy --yes --machines-and-code")
    fleet.assert_deployed(3)


@pytest.mark.parametrize(("answer", "version"), [("1", 2), ("2", 3)])
def test_operator_chooses_the_code(project, fleet, answer, version):
    project.edit_code()
    change_machines(project, "add")
    project.operator.type("deploy", answer)
    fleet.assert_deployed(version)


def test_edit_of_only_the_machines_needs_no_answer(project, fleet):
    change_machines(project, "add")
    project.operator.type("deploy")
    fleet.assert_deployed(2)


@pytest.mark.parametrize("count", [2, 9, 10])
def test_interrupted_change_of_machines_is_completed_with_the_same_code(project, fleet, count):
    change_machines(project, "move")
    assert deploy_until(fleet, "call", count, is_available=True, version=3, machines_only=True)
    fleet.deploy(3, machines_only=True)
    fleet.assert_deployed(2)


@pytest.mark.parametrize("obstacle", ["no archive", "computed machines", "database"])
def test_code_that_cannot_be_kept_changes_nothing(project, fleet, obstacle):
    change_machines(project, "move")
    if obstacle == "no archive":
        for host in fleet.hosts.values():
            releases.archive_path(host.site, project.release).unlink(missing_ok=True)
    elif obstacle == "computed machines":
        (project.root / "settings.py").write_text("NODES = read_machines()\n")
    else:
        fleet.config.migrate.append("files")
    before = starts(fleet)
    with pytest.raises(OperationAborted, match="Check out "):
        project.operator.type("deploy --yes --machines-only")
    assert starts(fleet) == before

    fleet.deploy(2, machines_and_code=True)
    fleet.assert_deployed(2)


@pytest.mark.parametrize("start", ["", "\ufeff"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_only_the_machines_are_copied_from_edited_settings(start, newline):
    def settings(debug, machines, ssh):
        lines = [f"{start}run('é', machines={machines}, debug={debug})", f"SSH = {ssh}", ""]
        return newline.join(lines).encode()

    old = ('{"n1": "a", "n2": "b"}', '{"n2": "root@b"}')
    new = (f'{{{newline}"n1": "a",{newline}"n2": "c",{newline}}}', '{"n2": "root@c"}')
    result = copy_machines(settings({"x": 1}, *new), settings({}, *old), ["n1", "n2"])
    assert result == settings({}, *new)


def test_operator_can_decline_uncommitted_changes_and_leave_them_out(project, fleet):
    project.git("mv", "settings.py", "résumé settings.py")
    project.edit_code()
    output = project.operator.type("deploy --dry-run", "n")
    assert "uncommitted changes: résumé settings.py, settings.py, views.py. " in output
    with pytest.raises(OperationAborted):
        project.operator.type("deploy", "n")
    fleet.assert_deployed(2)

    project.git(*re.search(r"run 'git (.*?)'", output)[1].split())
    assert "uncommitted" not in project.operator.type("deploy", "n")


@pytest.mark.parametrize("line", [["deploy --yes"], ["deploy --yes", "n"], ["deploy", "y"]])
def test_uncommitted_changes_are_deployed_only_after_a_yes(project, fleet, line):
    project.edit_code()
    with pytest.raises(OperationAborted, match=r"Pass --yes .* uncommitted changes"):
        project.operator.type("deploy")
    fleet.assert_deployed(2)
    assert "uncommitted changes: views.py. " in project.operator.type(*line)
    fleet.assert_deployed(3)
