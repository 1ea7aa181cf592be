"""A deploy asks before it installs code that the operator may not intend. The checkout is real."""

import os
import re
import subprocess

import pytest

from raftdjango.hosting.deploy import source
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.operator import Operator

pytestmark = pytest.mark.extended

WARNING = "This deploy changes the site's machines"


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
        (root / "settings.py").write_text(f"DEBUG = False\nmachines = {fleet.config.nodes}\n")
        self.commit()
        fleet.deploy(2)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--message=Change")

    def write_settings(self, debug=False):
        """Write the machines as a formatter does when they no longer fit on one line."""
        nodes = self.fleet.config.nodes
        lines = [f'    "{node}": "{url}",\n' for node, url in nodes.items()]
        text = f"DEBUG = {debug}\nmachines = {{\n{''.join(lines)}}}\n"
        (self.root / "settings.py").write_text(text)

    def edit_code(self):
        (self.root / "views.py").write_text("finished = False\n")
        self.fleet.project["version"] = 3

    def warnings(self, **request):
        """Deploy from a script, and return the warnings about mixed changes."""
        self.fleet.dialog.messages.clear()
        self.fleet.deploy(self.fleet.project["version"], **request)
        return [text for text in self.fleet.dialog.messages if WARNING in text]


@pytest.fixture
def project(fleet, tmp_path, monkeypatch):
    return Project(fleet, tmp_path, monkeypatch)


def test_operator_can_decline_and_replace_only_the_machine(project, fleet):
    fleet.add_host("n2", "https://new.invalid:7001")
    project.write_settings()
    project.edit_code()
    [warning] = project.warnings(dry_run=True)
    assert "which the site runs: views.py. " in warning
    with pytest.raises(OperationAborted):
        project.operator.type("deploy", "y", "n")
    assert not fleet.hosts["n2"].running

    subprocess.run(
        ["sh", "-c", re.search(r"run '(.*?)'", warning)[1]], cwd=project.root, check=True
    )
    assert (project.root / "views.py").read_text() == "finished = True\n"
    fleet.project["version"] = 2
    project.write_settings()
    assert project.warnings() == []
    fleet.assert_deployed(2)


def test_script_needs_yes_to_change_the_machines_and_committed_code(project, fleet):
    fleet.add_host("n2")
    project.edit_code()
    project.commit()
    with pytest.raises(OperationAborted, match=r"Pass --yes .* both the machines and the code"):
        project.operator.type("deploy")
    assert not fleet.hosts["n2"].running
    assert "views.py" in project.operator.type("deploy --yes")
    fleet.assert_deployed(3)


@pytest.mark.parametrize("debug", [False, True])
def test_only_other_settings_count_as_code(project, fleet, debug):
    fleet.add_host("n4")
    project.write_settings(debug)
    assert ["settings.py" in text for text in project.warnings(dry_run=True)] == [True] * debug


def test_removing_a_machine_counts_as_a_change(project, fleet):
    del fleet.config.nodes["n3"], fleet.hosts["n3"], fleet.members["n3"]
    project.write_settings()
    (project.root / "views.py").unlink()
    assert "views.py" in project.warnings(dry_run=True)[0]


def test_release_with_uncommitted_changes_is_recognized_only_by_its_id(project, fleet):
    project.edit_code()
    assert project.warnings() == []
    fleet.add_host("n2")
    assert project.warnings(dry_run=True) == []
    fleet.project["version"] = 4
    assert "cannot compare" in project.warnings(dry_run=True)[0]


def test_commit_that_this_clone_does_not_have_is_reported(project, fleet):
    project.git("commit", "--amend", "--message=Another")
    project.git("reflog", "expire", "--expire=all", "--all")
    project.git("prune")
    fleet.add_host("n4")
    assert "cannot compare" in project.warnings(dry_run=True)[0]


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
