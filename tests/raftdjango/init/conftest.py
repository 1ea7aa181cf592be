import sys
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
    """Fork the child processes of `init`. The tests in `system/init` use new interpreters."""
    done = run_python(command[1:], cwd=options["cwd"], stdin=options["input"])
    if not options["capture_output"]:
        sys.stdout.write(done.stdout.decode())
        sys.stderr.write(done.stderr.decode())
    return done


@pytest.fixture
def site(monkeypatch, capfd, requirements_plan):
    monkeypatch.setattr(project, "subprocess", SimpleNamespace(run=run_child))
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    # pytest's directories can be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        yield SmallProject(Path(directory), capfd)
        stop_raftnode(Path(directory))
