"""Which changes to a project does `raftnode --fingerprint` notice?"""

import json
import subprocess
import sys

import pytest

from tests import ROOT
from tests.support.harness.forked_python import run_python

SETTINGS = """
import re, socket, sys
from datetime import timedelta
from pathlib import Path
from django.urls import reverse_lazy
from django.utils.translation import gettext_lazy

BASE_DIR = Path(__file__).parent
SECRET_KEY = "key"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "raftdjango"]
INSTALLED_APPS += ["users", "profiles", "shop"]
AUTH_USER_MODEL = "users.User"
ROOT_URLCONF = "shop.views"
DATABASES = {"default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": BASE_DIR / "db"}}
DATABASE_ROUTERS = ["shop.routers.Router"]
RAFTDJANGO = {"ARCHIVE": "archive", "DEPLOY": {"NAME": "shop"}}
STORAGES = {"archive": {"BACKEND": "shop.bucket.Bucket", "OPTIONS": {"key": BASE_DIR / "key.json"}}}
STORAGES["files"] = {"BACKEND": "tool.Storage"}
PAYMENT_CLIENT = "shop.payments.Client"
AUTHENTICATION_BACKENDS = ["users.backends.Backend"]
PASSWORD_HASHERS = ["users.hashers.Hasher"]
CACHES = {"default": {"BACKEND": "shop.caching.Cache"}}
TOOL_ADAPTER = "shop.adapters.Adapter"
TOOL_OBJECTS = [set("abcdef"), re.compile("a"), timedelta(1), sys.stdout, object()]
TOOL_LAZY = [gettext_lazy("Home"), reverse_lazy("missing")]
"""
SHOP_MODELS = """
import logging
from django.contrib.auth import backends, models as auth_models
from django.core.files.storage import Storage
from django.db import models
from . import logs, on_order, on_user, patches

class Order(models.Model):
    user = models.ForeignKey("users.User", models.CASCADE)

models.signals.post_save.connect(on_order.saved, sender=Order)
models.signals.post_save.connect(on_user.saved, sender="users.User")
logging.getLogger("raftdjango").addHandler(logs.Handler())
Storage.get_valid_name = patches.get_valid_name
auth_models.AbstractUser.orders = lambda self: []
assert backends.UserModel.__module__ == "users.models"
"""
USED = {
    "manage.py": (
        "import os, sys; sys.path.append(os.path.abspath('site-packages'))\n"
        "from django.core import management; management.execute_from_command_line()"
    ),
    "key.json": "{}",
    "namespace/helpers.py": "from django.conf import settings; settings.INTERNAL_IPS",
    "shop/__init__.py": "from importlib.metadata import version",
    "shop/adapters.py": "class Adapter: pass",
    "shop/bucket.py": "class Bucket:\n    def save(self):\n        from .rules import check",
    "shop/rules.py": "import namespace.helpers",
    "shop/routers.py": "class Router: pass",
    "shop/logs.py": "import logging\nclass Handler(logging.NullHandler): pass",
    "shop/patches.py": "def get_valid_name(self, name): pass",
}
UNUSED = {
    "settings.py": SETTINGS,
    "shop/models.py": SHOP_MODELS,
    "shop/on_order.py": "def saved(**kwargs): pass",
    "shop/payments.py": "import_string(settings.PAYMENT_CLIENT)",
    "shop/views.py": "",
    "shop/templates/page.html": "",
    "shop/on_user.py": "def saved(**kwargs): pass",
    "shop/caching.py": "import shop.models",
    "users/__init__.py": "",
    "users/backends.py": "import shop.models",
    "users/hashers.py": "",
    "users/models.py": (
        "from importlib import import_module\n"
        "from django.contrib.auth.models import AbstractUser\n"
        "class User(AbstractUser): pass"
    ),
    "users/tasks.py": "",
    "profiles/models.py": (
        "from django.db import models\n"
        "class Profile(models.Model):\n"
        "    user = models.OneToOneField('users.User', models.CASCADE)"
    ),
    "blog/__init__.py": "",
}
PACKAGE = {
    "site-packages/tool.py": "def get(name): return getattr(settings, 'TOOL_' + name)",
    "site-packages/tool-1.dist-info/METADATA": "Name: tool\nVersion: 1",
    "site-packages/tool-1.dist-info/RECORD": "tool.py,sha256=a,1",
}


def fingerprint(root, added_lines, *, may_fork=True):
    for name, text in (USED | UNUSED | PACKAGE).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n{added_lines.get(name, '')}".strip())
    command = ["manage.py", "raftnode", f"--fingerprint={root}"]
    options = {"cwd": root, "env": {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(ROOT)}}
    if may_fork:
        done = run_python(command, **options)
    else:
        done = subprocess.run([sys.executable, *command], capture_output=True, **options)
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def changed_inputs(before, after):
    assert before["restart_reason"] is None
    return {name for name, _ in before["digests"].items() ^ after["digests"].items()}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    """The fingerprint of the project without any added lines."""
    return fingerprint(tmp_path_factory.mktemp("release"), {})


@pytest.fixture(scope="module")
def changes(tmp_path_factory, plain):
    """A function that adds lines to files, and returns the inputs that have changed."""
    return lambda lines: changed_inputs(
        plain, fingerprint(tmp_path_factory.mktemp("release"), lines)
    )


def test_pages_tasks_logins_and_models_do_not_count(tmp_path):
    lines = dict.fromkeys(UNUSED, "changed = 1")
    lines["site-packages/tool-1.dist-info/RECORD"] = "../../../bin/tool,sha256=b,1"
    lines["settings.py"] = (
        "INSTALLED_APPS.append('blog'); FREE_SHIPPING = True\n"
        "CELERY_BEAT_SCHEDULE = {'daily': {'task': 'users.tasks.remind'}}\n"
        "AUTHENTICATION_BACKENDS += ['blog.Backend']; PASSWORD_HASHERS += ['blog.Hasher']\n"
        "CACHES['default']['TIMEOUT'] = 5\n"
        "RAFTDJANGO['DEPLOY']['HOLD_S'] = 60"
    )
    # Unlike forks, new interpreters differ in their hash seeds and in the addresses of objects.
    before = fingerprint(tmp_path / "before", {}, may_fork=False)
    after = fingerprint(tmp_path / "after", lines, may_fork=False)
    assert changed_inputs(before, after) == set()


def test_every_file_that_the_raftnode_uses_counts(changes):
    assert changes(dict.fromkeys(USED, "changed = 1")) == set(USED)


def test_settings_and_packages_count(changes):
    lines = {
        "settings.py": (
            "RAFTDJANGO['ARCHIVE_DAYS'] = 3; AWS_S3_REGION_NAME = 'north'; INTERNAL_IPS = ['::1']\n"
            "TOOL_OBJECTS[2] *= 2\n"
            "socket.setdefaulttimeout(5); import os; os.environ['FROM_FILE'] = '1'"
        ),
        "site-packages/tool-1.dist-info/RECORD": "rebuilt.py,sha256=b,1",
    }
    assert changes(lines) == {
        "RAFTDJANGO['ARCHIVE_DAYS']",
        "AWS_S3_REGION_NAME",
        "INTERNAL_IPS",
        "TOOL_OBJECTS",
        "a call in the settings",
        "the variable FROM_FILE",
        "the package tool",
    }


def test_functions_in_the_settings_count(changes):
    assert changes({"settings.py": "def scrub(event): pass"}) == {"a call in the settings"}
    assert changes({"settings.py": "TOOL_FILTER = lambda: 1"}) >= {"TOOL_FILTER", "settings.py"}


TIMER = "threading.Timer(999, print).start()"


def test_a_thread_that_the_raftnode_does_not_start_is_no_reason_for_a_restart(tmp_path, plain):
    assert fingerprint(tmp_path, {"shop/on_order.py": f"import threading; {TIMER}"}) == plain


@pytest.mark.parametrize(
    ("name", "line", "reason", "changed"),
    [
        ("shop/rules.py", "from importlib import import_module", "shop/rules.py", "shop/rules.py"),
        ("settings.py", f"import threading; {TIMER}", "thread", "a call in the settings"),
        ("settings.py", "TOOL_CLIENT = socket.socket()", "CLIENT cannot be", "TOOL_CLIENT"),
        ("profiles/models.py", "import missing", "models of profiles", ""),
    ],
    ids=["dynamic import", "thread", "opaque setting", "broken app"],
)
def test_doubt_is_reported_together_with_what_is_known(
    tmp_path, plain, name, line, reason, changed
):
    result = fingerprint(tmp_path, {name: line})
    assert reason in result["restart_reason"]
    assert changed_inputs(plain, result) == {changed} - {""}


def test_all_code_that_a_sql_function_could_call_counts(tmp_path):
    lines = {"shop/on_order.py": "lambda db: db.create_collation('a', min)"}
    before = fingerprint(tmp_path / "before", lines)
    lines |= {"users/models.py": "changed = 1", "shop/templates/page.html": "Changed"}
    after = fingerprint(tmp_path / "after", lines)
    assert "may register SQL" in after["restart_reason"]
    assert changed_inputs(before | {"restart_reason": None}, after) == {"users/models.py"}


def test_comparable_parts_of_an_opaque_setting_count(tmp_path):
    line = "DATABASES['default']['OPTIONS'] = {'opaque': socket.socket(), 'timeout': %d}"
    first, second = (fingerprint(tmp_path / str(n), {"settings.py": line % n}) for n in (1, 2))
    assert "DATABASES cannot be compared" in first["restart_reason"]
    assert first["digests"]["DATABASES"] != second["digests"]["DATABASES"]
