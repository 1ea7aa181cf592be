import importlib
import sys
from types import SimpleNamespace

import pytest
from django.contrib.staticfiles import finders

from raftdjango.hosting.deploy import missing_files, source
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.remote import build_commands
from raftdjango.ops.errors import OperationAborted

pytestmark = pytest.mark.extended

IGNORED = "dist/ *.mo *generated* stats.json .DS_Store __pycache__ collected/ env/ *.log"


@pytest.fixture
def project(tmp_path, settings, monkeypatch):
    def write(name, text=""):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    def find(**options):
        """Return whether each missing path is required."""
        importlib.invalidate_caches()
        finders.get_finder.cache_clear()
        checkout.git("add", ".")
        config = Config(name="shop", nodes={}, **options)
        paths = source.list_files(checkout, include=config.include)
        missing = missing_files.find(checkout, config, paths, pytest.fail)
        return {item.name: item.is_required for item in missing}

    checkout = source.Checkout(tmp_path, tmp_path)
    checkout.git("init")
    write(".gitignore", IGNORED.replace(" ", "\n"))
    for name in ("kiosk/migrations/__init__.py", "static/site.css", "templates/base.html"):
        write(name)
    monkeypatch.syspath_prepend(tmp_path)
    settings.INSTALLED_APPS = ["django.contrib.staticfiles", "kiosk"]
    settings.BASE_DIR = tmp_path
    settings.STATIC_URL = "/static/"
    settings.STATIC_ROOT = tmp_path / "collected"
    settings.STATICFILES_DIRS = [tmp_path / "static"]
    backend = "django.template.backends.django.DjangoTemplates"
    settings.TEMPLATES = [{"BACKEND": backend, "DIRS": [tmp_path / "templates"]}]
    yield SimpleNamespace(write=write, find=find)
    for name in [name for name in sys.modules if name.startswith("kiosk")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("file", "directory"),
    [
        ("static/dist/css/app.css", "static/dist"),
        ("kiosk/static/dist/app.js", "kiosk/static"),
        ("static/generated.css", None),
        ("templates/generated.html", None),
        ("kiosk/locale/de/LC_MESSAGES/django.mo", None),
        ("kiosk/migrations/0001_generated.py", None),
    ],
)
def test_ignored_file_is_named_and_the_advice_works(project, file, directory):
    project.write(file)
    name = directory or file
    assert project.find() == {name: True}
    assert not project.find(include=[name])
    assert not project.find(optional_files=[name])


def test_modules_may_be_omitted_on_purpose(project):
    project.write("kiosk/generated.py")
    project.write("kiosk_generated.py")
    importlib.invalidate_caches()
    importlib.import_module("kiosk_generated")
    assert project.find() == {"kiosk/generated.py": False, "kiosk_generated.py": False}


def test_development_data_is_not_missed(project, settings, tmp_path):
    project.write("generated.sqlite")
    project.write("env/raft/default/log")
    settings.FORMER_DATABASES = {"default": {"NAME": tmp_path / "generated.sqlite"}}
    settings.DATA_DIR = tmp_path / "env"
    assert not project.find()


def test_manifests_of_vite_are_required(project, settings, tmp_path):
    settings.DJANGO_VITE = {"default": {"manifest_path": tmp_path / "dist/a.json"}, "other": {}}
    settings.DJANGO_VITE_MANIFEST_PATH = str(tmp_path / "dist/b.json")
    assert project.find() == {"dist/a.json": True, "dist/b.json": True}


def test_fresh_clone(project, settings, tmp_path):
    project.write(
        "templates/base.html", "{% static 'dist/app.css' %}{# {% static 'dist/a.js' %} #}"
    )
    settings.WEBPACK_LOADER = {"DEFAULT": {"STATS_FILE": tmp_path / "stats.json"}}
    settings.STATICFILES_DIRS += [("vite", tmp_path / "web/dist"), tmp_path / "unused"]
    assert project.find() == dict.fromkeys(["static/dist/app.css", "stats.json", "web/dist"], True)


def test_secret_key_may_exist_only_on_the_machines(project, settings):
    settings.SECRET_KEY = ""
    project.write("static/generated.css")
    assert project.find() == {"static/generated.css": True}


def test_tag_library_may_work_only_on_the_machines(project, settings):
    options = {"libraries": {"assets": "production_only.tags"}}
    settings.TEMPLATES = [settings.TEMPLATES[0] | {"OPTIONS": options}]
    project.write("templates/generated.html")
    project.write("kiosk/templates/page.html", "{% static 'dist/app.css' %}")
    assert project.find() == {"templates/generated.html": True, "static/dist/app.css": True}


def test_links(project, tmp_path):
    project.write("dist/app.css")
    (tmp_path / "static/theme").symlink_to("../dist")
    (tmp_path / "static/generated.css").symlink_to("site.css")
    assert set(project.find()) == {"dist", "static/generated.css"}
    assert not project.find(include=["dist", "static/generated.css"])


def test_no_noise(project, settings, tmp_path):
    package = "env/lib/site-packages/app/static"
    for name in ("static/.DS_Store", "collected/a.css", "logs/a.log", f"{package}/dist/a.css"):
        project.write(name)
    project.write("dist/shop.whl")
    project.write("templates/base.html", "{% static 'dist/a.css' %}{% static 'site.css' %}")
    settings.STATICFILES_DIRS += [tmp_path / package]
    assert not project.find()


@pytest.fixture
def stylesheet(fleet, monkeypatch):
    """Make the site need the file that the simulated build of version 3 creates."""
    item = missing_files.Missing("3.css", "static files", True, [])
    monkeypatch.setattr(missing_files, "find", lambda *args: [item])
    fleet.probe_calls.add(build_commands.find_built)


@pytest.mark.usefixtures("stylesheet")
def test_deploy_stops_unless_the_file_is_built(fleet):
    for build in ([], ["make"], ["make"]):
        fleet.configure(build=build)
        with pytest.raises(OperationAborted, match=r"3\.css"):
            fleet.deploy(2)
    fleet.assert_runs(1)
    fleet.deploy(3)
