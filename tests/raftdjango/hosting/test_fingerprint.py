"""Which changes to a project does `raftnode --fingerprint` notice?"""

import json
import subprocess
import sys

import pytest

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
PAYMENT_CLIENT = "shop.payments.Client"
AUTHENTICATION_BACKENDS = ["tool.Backend"]
TOOL_ADAPTER = "shop.adapters.Adapter"
TOOL_OBJECTS = [set("abcdef"), re.compile("a"), timedelta(1), sys.stdout, object()]
TOOL_LAZY = [gettext_lazy("Home"), reverse_lazy("missing")]
"""
SHOP_MODELS = """
import logging
from django.contrib.auth.backends import ModelBackend
from django.db import models
from . import logs, on_order, on_user, patches

class Order(models.Model):
    user = models.ForeignKey("users.User", models.CASCADE)

models.signals.post_save.connect(on_order.saved, sender=Order)
models.signals.post_save.connect(on_user.saved, sender="users.User")
logging.getLogger("raftdjango").addHandler(logs.Handler())
ModelBackend.user_can_authenticate = patches.can_authenticate
"""
USED = {
    "manage.py": (
        "import os, sys; sys.path.append(os.path.abspath('site-packages'))\n"
        "from django.core import management; management.execute_from_command_line()"
    ),
    "key.json": "{}",
    "users/__init__.py": "from importlib.metadata import version",
    "users/models.py": (
        "from django.contrib.auth.models import AbstractUser\n"
        "class User(AbstractUser):\n"
        "    def check_password(self, password):\n"
        "        from .rules import check; self.profile"
    ),
    "users/rules.py": "import namespace.helpers",
    "namespace/helpers.py": "from django.conf import settings; settings.INTERNAL_IPS",
    "profiles/models.py": (
        "from django.db import models\n"
        "class Profile(models.Model):\n"
        "    user = models.OneToOneField('users.User', models.CASCADE)"
    ),
    "shop/__init__.py": "",
    "shop/adapters.py": "class Adapter: pass",
    "shop/bucket.py": "class Bucket: pass",
    "shop/routers.py": "class Router: pass",
    "shop/logs.py": "import logging\nclass Handler(logging.NullHandler): pass",
    "shop/on_user.py": "def saved(**kwargs): pass",
    "shop/patches.py": "def can_authenticate(self, user): pass",
}
UNUSED = {
    "settings.py": SETTINGS,
    "shop/models.py": SHOP_MODELS,
    "shop/on_order.py": "def saved(**kwargs): pass",
    "shop/payments.py": "import_string(settings.PAYMENT_CLIENT)",
    "shop/views.py": "",
    "shop/templates/page.html": "",
    "users/tasks.py": "",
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
    options = {"cwd": root, "env": {"DJANGO_SETTINGS_MODULE": "settings"}}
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
def changes(tmp_path_factory):
    """A function that adds lines to files, and returns the inputs that have changed."""
    before = fingerprint(tmp_path_factory.mktemp("release"), {})
    return lambda lines: changed_inputs(
        before, fingerprint(tmp_path_factory.mktemp("release"), lines)
    )


def test_pages_tasks_and_other_models_do_not_count(tmp_path):
    lines = dict.fromkeys(UNUSED, "changed = 1")
    lines["site-packages/tool-1.dist-info/RECORD"] = "../../../bin/tool,sha256=b,1"
    lines["settings.py"] = (
        "INSTALLED_APPS.append('blog'); FREE_SHIPPING = True\n"
        "CELERY_BEAT_SCHEDULE = {'daily': {'task': 'users.tasks.remind'}}\n"
        "RAFTDJANGO['DEPLOY']['HOLD_S'] = 60"
    )
    # Unlike forks, new interpreters differ in their hash seeds and in the addresses of objects.
    before = fingerprint(tmp_path / "before", {}, may_fork=False)
    after = fingerprint(tmp_path / "after", lines, may_fork=False)
    assert changed_inputs(before, after) == set()


def test_every_file_that_the_raftnode_uses_counts(changes):
    assert changes(dict.fromkeys(USED, "changed = 1")) == set(USED)


def test_settings_packages_and_the_user_table_count(changes):
    lines = {
        "settings.py": (
            "RAFTDJANGO['ARCHIVE_DAYS'] = 3; AWS_S3_REGION_NAME = 'north'; INTERNAL_IPS = ['::1']\n"
            "TOOL_OBJECTS[2] *= 2\n"
            "socket.setdefaulttimeout(5); import os; os.environ['FROM_FILE'] = '1'"
        ),
        "site-packages/tool-1.dist-info/RECORD": "rebuilt.py,sha256=b,1",
        "shop/models.py": "from users.models import User; User.add_to_class('x', models.Field())",
    }
    assert changes(lines) == {
        "RAFTDJANGO['ARCHIVE_DAYS']",
        "AWS_S3_REGION_NAME",
        "INTERNAL_IPS",
        "TOOL_OBJECTS",
        "a call in the settings",
        "the variable FROM_FILE",
        "the package tool",
        "the user table",
    }


def test_functions_in_the_settings_count(changes):
    assert changes({"settings.py": "def scrub(event): pass"}) == {"a call in the settings"}
    assert changes({"settings.py": "TOOL_FILTER = lambda: 1"}) >= {"TOOL_FILTER", "settings.py"}


def test_own_authentication_backend_may_use_any_model(changes):
    changed = changes({"settings.py": "AUTHENTICATION_BACKENDS = ['blog.Backend']"})
    assert {"blog/__init__.py", "shop/models.py"} <= changed
    assert "users/tasks.py" not in changed


@pytest.mark.parametrize(
    ("name", "line", "reason"),
    [
        ("shop/on_order.py", "lambda db: db.create_collation('a', min)", "SQL functions"),
        ("users/rules.py", "from importlib import import_module", "users/rules.py"),
        ("shop/on_order.py", "import threading; threading.Timer(999, print).start()", "thread"),
        ("settings.py", "TOOL_CLIENT = socket.socket()", "CLIENT cannot be compared"),
    ],
    ids=["collation", "dynamic import", "thread", "opaque setting"],
)
def test_raftnode_always_restarts_if_its_inputs_are_unknown(tmp_path, name, line, reason):
    assert reason in fingerprint(tmp_path, {name: line})["restart_reason"]
