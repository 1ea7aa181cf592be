"""The steps of a deploy share a process, and a release is tried, with a real tiny project."""

import json
import os
import sys
from dataclasses import asdict

import pytest

from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.release_analysis import make_request
from raftdjango.hosting.deploy.remote import (
    analysis,
    building,
    project_process,
    releases,
    trial,
)
from raftdjango.hosting.deploy.remote.site import UNIT_DIRECTORY
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.integration.migration_analysis import pending
from raftdjango.web.command import ASGI_MODULE, WORKER_CLASS
from tests import ROOT
from tests.raftdjango.hosting.deploy.fleet import RootedSite
from tests.raftdjango.hosting.deploy.tiny_site import MANAGE

pytestmark = pytest.mark.extended

ID = "0123456789ab"
SETTINGS = """
import os, sys
print(sys.argv[1], file=open(os.environ["DATA"] + "/loads", "a"), flush=True)
assert sys.stdin.read() == ""
SECRET_KEY = "k" * 50
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["raftdjango", "shop.Shop"]
ROOT_URLCONF = "shop"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATA"] + "/db"}}
"""
APP = """
import os
from django.apps import AppConfig
from django.db.models.signals import post_migrate
from django.http import HttpResponse, HttpResponseRedirect
from django.urls import path

def note(**kwargs):
    print("post_migrate")

class Shop(AppConfig):
    name = "shop"
    def ready(self):
        post_migrate.connect(note)

urlpatterns = [
    path("", lambda request: HttpResponseRedirect("/login/")),
    path("login/", lambda request: HttpResponse(1 / int(os.environ["DIVISOR"]))),
]
"""
SERVED = """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
exec(os.environ["AT_START"])
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
asgi, wsgi = get_asgi_application(), get_wsgi_application()
"""
SERVERS = {
    "wsgi": f"raftdjango.web.wsgi_server served:wsgi --preload --worker-class {WORKER_CLASS}",
    "asgi": f"{ASGI_MODULE} served.asgi --workers auto --timeout 30 --graceful-timeout 30",
}


@pytest.fixture
def site(tmp_path, monkeypatch):
    def process_options(user, cwd, environment):
        return {"cwd": cwd, "env": os.environ | environment, "text": True}

    for module in (project_process, trial):
        monkeypatch.setattr(module, "process_options", process_options)
    monkeypatch.setattr(trial.shutil, "chown", lambda *args: None)
    monkeypatch.setattr(trial, "progress", print)
    monkeypatch.setattr(trial, "UNIT_DIRECTORY", tmp_path)
    config = Config(name="shop", nodes={"n1": "http://n1.invalid:7001"})
    site = RootedSite(**asdict(config.site("n1")), root=tmp_path)
    files = {"manage.py": MANAGE, "settings.py": SETTINGS, "shop.py": APP, "served.py": SERVED}
    (site.releases / ID).mkdir(parents=True)
    (site.releases / ID / ".venv").symlink_to(sys.prefix)
    for name, text in files.items():
        (site.releases / ID / name).write_text(text)
    yield site
    project_process.end_process()


@pytest.fixture
def release(tmp_path):
    variables = {"DATA": str(tmp_path), "PYTHONPATH": str(ROOT), "DIVISOR": "1", "AT_START": ""}
    return {"id": ID, "project_directory": ".", "environment": variables}


def loads(site):
    return (site.root / "loads").read_text().split()


def test_one_process_describes_a_release_as_a_raftnode_would(site, release):
    assert building.layout_of(site, release)["databases"] == {"default": f"{site.root}/db"}
    described = building.read_fingerprint(site, release, *building.DESCRIBING)
    assert "manage.py" in described["digests"]
    assert loads(site) == ["raftctl"]
    assert building.read_fingerprint(site, release, "raftnode") == described
    assert loads(site) == ["raftctl", "raftnode"]


def test_failed_command_reports_its_error_and_the_next_gets_a_new_process(site, release):
    project = releases.project_of(site, release, "check")
    with pytest.raises(StepFailed, match=r"(?s)exited with status 1.*No installed app"):
        project_process.manage(project, ["check", "missing"])
    assert "DATABASES" in project_process.manage(project, ["diffsettings"])
    assert loads(site) == ["check", "check"]


def test_process_that_cannot_start_reports_its_error(site, release):
    (site.releases / ID / "manage.py").write_text("import missing_package")
    with pytest.raises(StepFailed, match=r"(?s)cannot be loaded.*missing_package"):
        building.layout_of(site, release)


def test_analysis_and_empty_migrate_share_a_process(site, release):
    project = releases.project_of(site, release)
    request = make_request(pending.read_and_analyze, ["default"], None)
    analysis.migrate_nothing(site, release, ["migrate"])
    response = analysis.run_script(site, project._asdict(), project.environment, request)
    assert response["result"]["steps"] == []
    assert "post_migrate" in analysis.migrate_nothing(site, release, ["migrate"])
    assert loads(site) == ["migrate", "migrate"]


def try_release(site, release, server, **variables):
    release["environment"] |= variables
    unit = f"ExecStart={sys.executable} -m {SERVERS[server]}\nSockets={site.socket_unit}\n"
    record = {"release": release, "files": {str(UNIT_DIRECTORY / site.web_unit): unit}}
    site.records.mkdir(parents=True, exist_ok=True)
    (site.records / f"{ID}.json").write_text(json.dumps(record))
    trial.try_release(site, ID)


@pytest.mark.parametrize("server", SERVERS)
def test_trial_rejects_only_a_broken_page(site, release, server):
    with pytest.raises(StepFailed, match=r"/login/ \(HTTP 500\), to which / redirects"):
        try_release(site, release, server, DIVISOR="0")
    try_release(site, release, server, DIVISOR="1")


def test_trial_rejects_a_server_that_exits_unless_the_running_one_is_in_its_way(site, release):
    with pytest.raises(StepFailed, match=r"(?s)exited after it was started.*missing_package"):
        try_release(site, release, "wsgi", AT_START="import missing_package")
    bind_twice = (
        "from socket import create_server; first = create_server(('127.0.0.1', 0)); "
        "create_server(first.getsockname())"
    )
    try_release(site, release, "wsgi", AT_START=bind_twice)


def test_trial_never_runs_the_hooks_of_gunicorn(site, release):
    metrics = site.root / "metrics.db"
    metrics.touch()
    hook = f"import os\ndef on_starting(server): os.remove({str(metrics)!r})"
    (site.releases / ID / "gunicorn.conf.py").write_text(hook)
    try_release(site, release, "wsgi")
    assert metrics.exists()


def test_trial_does_not_reject_a_page_that_may_need_an_edited_unit(site, release):
    with pytest.raises(StepFailed, match="HTTP 500"):
        try_release(site, release, "wsgi", DIVISOR="0")
    (site.root / f"{site.web_unit}.d").mkdir()
    try_release(site, release, "wsgi", DIVISOR="0")
