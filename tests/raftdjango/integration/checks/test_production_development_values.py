"""Values from development are reported in production, and the advice removes them."""

import os
import re
import subprocess

import pytest

from tests.raftdjango.init.small_project import SmallProject
from tests.support.harness.forked_python import run_python

pytestmark = pytest.mark.extended

PRODUCTION_KEY = "the key of the machines"
DEVELOPMENT_KEY = "not for the diff"


class Project(SmallProject):
    def write(self, *lines, before=""):
        self.add_settings(*lines, "from raftdjango.settings import *", "configure(globals())")
        self.add_module(
            "production",
            before,
            "configure_production(globals(), name='shop', domain='shop.test', backups=None,",
            "    alerts=None, machines={'n1': 'http://127.0.0.1'},",
            f"    data_dir='{self.root.parent}/data')",
        )

    def check(self, **variables):
        """Return the text of each of this check's messages, by id."""
        result = run_python(
            ["manage.py", "check", "--deploy", "--tag=security", "--settings=mysite.production"],
            cwd=self.root,
            env={**os.environ, "SECRET_KEY": PRODUCTION_KEY, **variables},
        )
        output = result.stderr.decode()
        assert "System check identified" in output
        assert PRODUCTION_KEY not in output
        assert DEVELOPMENT_KEY not in output
        messages = {}
        for code, text in re.findall(r"raftdjango\.(E04[345]|W050)\) (.*(?:\n[\t ].*)*)", output):
            messages[code] = messages.get(code, "") + text
        assert result.returncode == ("raftdjango.E04" in output)
        return messages

    def follow(self, advice):
        name, line = re.search(r"assigned at (\S+):(\d+)\. ", advice).groups()
        lines = (self.root / name).read_text().splitlines(keepends=True)
        lines.insert(int(line), advice.splitlines()[-1].strip() + "\n")
        (self.root / name).write_text("".join(lines))


@pytest.fixture
def project(tmp_path, capfd):
    return Project(tmp_path / "shop", capfd)


def named(message):
    return re.search(r"(?:replaced it|value|key): (.*?)\.\s", message)[1].split(", ")


def test_every_setting_that_depends_on_the_development_key_is_named(project):
    project.write(
        "import functools, hashlib, time, types, uuid",
        "from django.utils.functional import SimpleLazyObject",
        "print('Loading the settings.')",
        "SIMPLE_JWT = {'SIGNING_KEY': SECRET_KEY, 'ALGORITHM': 'HS256', 'ID': uuid.uuid4()}",
        "HASHED = [hashlib.sha256(SECRET_KEY.encode()).digest()]",
        "SALT = SECRET_KEY[:4]",
        "SIGNER = types.SimpleNamespace(key=SECRET_KEY.upper())",
        "GET_KEY = lambda: SECRET_KEY",
        "CLOSURE = functools.partial((lambda key: lambda: key)(SECRET_KEY))",
        "STARTED_AT, SENTINEL, LAZY = time.time(), object(), SimpleLazyObject(lambda: 1 / 0)",
    )
    message = project.check()["E043"]
    assert named(message) == [
        "CLOSURE",
        "GET_KEY",
        "HASHED",
        "SALT",
        "SIGNER",
        "SIMPLE_JWT['SIGNING_KEY']",
    ]
    project.follow(message)
    assert project.check() == {}


def test_advice_names_the_variable_of_a_project_that_replaces_the_key_itself(project):
    project.write("SALT = SECRET_KEY", before="SECRET_KEY = os.environ.get(\n'OWN_KEY'\n)")
    project.follow(project.check(OWN_KEY="another key")["E043"])
    assert project.check(OWN_KEY="another key") == {}


def test_old_key_can_be_kept_for_encrypted_data(project):
    project.write(f"FIELD_KEY = os.environ.get('FIELD_KEY', '{DEVELOPMENT_KEY}')")
    assert named(project.check()["E044"]) == ["FIELD_KEY"]
    assert list(project.check(FIELD_KEY=DEVELOPMENT_KEY)) == ["E044"]
    path = project.root / "mysite/settings.py"
    path.write_text(path.read_text().replace(DEVELOPMENT_KEY, "a new key for development"))
    assert project.check(FIELD_KEY=DEVELOPMENT_KEY) == {}


def test_copy_of_a_key_that_the_next_line_replaces_is_an_error(project):
    project.write(
        "SECRET_KEY = DEFAULT_KEY = 'another key for development'",
        "SECRET_KEY = os.environ.get('SECRET_KEY', SECRET_KEY)",
    )
    assert named(project.check()["E044"]) == ["DEFAULT_KEY"]
    path = project.root / "mysite/settings.py"
    path.write_text(path.read_text().replace("DEFAULT_KEY", "default_key"))
    assert project.check() == {}


def test_replaced_key_from_outside_the_project_is_only_a_warning(project):
    project.append("../key", "a key that only the machines have")
    path = project.root / "mysite/settings.py"
    source = "Path('../key').read_text().strip()"
    path.write_text(re.sub(f".{DEVELOPMENT_KEY}.", source, path.read_text()))
    project.write("SALT = SECRET_KEY")
    assert list(project.check()) == ["W050"]


def test_dotenv_file_that_is_loaded_before_the_settings_is_reported_unless_included(project):
    project.append(".env", "OWN_KEY=uploaded")
    project.write("SECRET_KEY = os.environ['OWN_KEY']")
    assert "the project's file .env." in project.check(OWN_KEY="uploaded")["E044"]
    project.append("mysite/production.py", "RAFTDJANGO['DEPLOY']['INCLUDE'] = ['.env']")
    assert project.check(OWN_KEY="uploaded") == {}


def test_reads_in_celery_module_and_from_a_module_that_production_does_not_import(project):
    project.write("ROOT_URLCONF = 'mysite.urls'")
    project.add_module("dev", "SECRET_KEY = 'dev'")
    project.append("mysite/__init__.py", "from . import celery")
    project.append("mysite/celery.py", "from . import settings; settings.SECRET_KEY")
    project.append("mysite/urls.py", "from . import dev; dev.SECRET_KEY", "urlpatterns = []")
    assert named(project.check()["E043"]) == ["mysite/celery.py:1", "mysite/urls.py:1"]


def test_key_from_the_environment_is_accepted_on_a_computer_without_it(project):
    project.write("SECRET_KEY = os.environ.get('SECRET_KEY') or 'dev'", "SALT = SECRET_KEY")
    assert project.check(SECRET_KEY="") == {}


def test_key_in_a_dotenv_file_is_reported_unless_git_ignores_it(project):
    subprocess.run(["git", "init", "-q", project.root], check=True)
    project.append(".env", "OWN_KEY=committed")
    project.write(
        "os.environ.setdefault(*Path('.env').read_text().strip().split('='))",
        "SECRET_KEY = os.environ['OWN_KEY']",
    )
    assert "the project's file .env." in project.check()["E044"]
    project.append(".gitignore", ".env")
    assert project.check() == {}


def test_results_of_debug_are_errors(project):
    project.write(
        "DEBUG = 'True'",
        "DEBUG = DEBUG.lower() == 'true'",
        "CORS_ALLOW_ALL_ORIGINS = OVERRIDDEN = DEBUG",
        "TOOLBAR = {'SHOW': lambda request: DEBUG}",
        "if DEBUG: INSTALLED_APPS += ('django.contrib.humanize',)",
        "elif 'diff' in SECRET_KEY: raise ValueError('The key is insecure.')",
        before="OVERRIDDEN = False",
    )
    message = project.check()["E045"]
    assert named(message) == ["CORS_ALLOW_ALL_ORIGINS", "INSTALLED_APPS", "TOOLBAR['SHOW']"]


def test_settings_that_need_a_variable_without_debug(project):
    project.write("DEBUG = True", "API_KEY = 'sandbox' if DEBUG else os.environ['API_KEY']")
    message = project.check()["E045"]
    assert "KeyError: 'API_KEY'" in message
    project.follow(message)
    assert project.check(API_KEY="live") == {}


def test_other_values_are_warnings(project):
    project.write(
        "ALLOWED_HOSTS = ['*']",
        "CSRF_TRUSTED_ORIGINS = [f'https://{host}' for host in ALLOWED_HOSTS]",
        "EXPORTS, SIBLING = MEDIA_ROOT / 'exports', BASE_DIR / 'media2'",
    )
    ((code, message),) = project.check().items()
    assert code == "W050"
    assert "replaced it: CSRF_TRUSTED_ORIGINS." in message
    assert "replaced it: EXPORTS." in message
    project.append("mysite/production.py", "CSRF_TRUSTED_ORIGINS, EXPORTS = [], MEDIA_ROOT / 'x'")
    assert project.check() == {}


def test_code_that_reads_the_development_module(project):
    project.write("ROOT_URLCONF = 'mysite.urls'")
    project.append(
        "mysite/urls.py",
        "from mysite.settings import SECRET_KEY as key; sign = lambda: key",
        "from . import settings as own; own.SECRET_KEY.encode()",
        "import mysite.settings; mysite.settings.SECRET_KEY",
        "from .settings import *; SECRET_KEY",
        "from django.conf import settings; settings.SECRET_KEY, own.BASE_DIR",
        "urlpatterns = []",
    )
    assert named(project.check()["E043"]) == [f"mysite/urls.py:{line}" for line in range(1, 5)]
