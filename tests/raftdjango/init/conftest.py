import tempfile
from contextlib import chdir
from pathlib import Path

import pytest

from raftdjango.init import plan
from raftdjango.init.requirements import RequirementsPlan
from tests import ROOT
from tests.raftdjango.init.small_project import SmallProject
from tests.system.init.checkout import stop_raftnode


@pytest.fixture
def requirements_plan(monkeypatch):
    """Replace the plan for the requirements, so that `init` installs nothing."""
    empty_plan = RequirementsPlan("requirements.txt")
    monkeypatch.setattr(plan, "plan_requirements", lambda *args, **kwargs: empty_plan)
    return empty_plan


@pytest.fixture
def site(monkeypatch, capfd, requirements_plan):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    # pytest's directories can be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        yield SmallProject(Path(directory), capfd)
        stop_raftnode(Path(directory))
