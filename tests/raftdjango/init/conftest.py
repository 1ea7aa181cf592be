import subprocess
import tempfile
from contextlib import chdir
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftdjango.init import plan, project
from raftdjango.init.requirements import RequirementsPlan
from tests import ROOT
from tests.raftdjango.init.small_project import SmallProject
from tests.support.harness.forked_python import run_python
from tests.system.init.checkout import stop_raftnode


@pytest.fixture
def requirements_plan(monkeypatch):
    """Replace the plan for the requirements, so that `init` installs nothing."""
    empty_plan = RequirementsPlan("requirements.txt")
    monkeypatch.setattr(plan, "plan_requirements", lambda *args, **kwargs: empty_plan)
    return empty_plan


def run_child(command, **options):
    """Fork the child processes that only inspect the project.

    Steps that change the project still run in new interpreters.
    """
    if options["capture_output"]:
        return run_python(command[1:], cwd=options["cwd"], stdin=options["input"])
    return subprocess.run(command, **options)


@pytest.fixture
def site(monkeypatch, capfd, requirements_plan):
    monkeypatch.setattr(project, "subprocess", SimpleNamespace(run=run_child))
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    # pytest's directories can be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        yield SmallProject(Path(directory), capfd)
        stop_raftnode(Path(directory))
