"""Tests of the plan that `init` makes for different projects. No files are changed."""

import io
import subprocess
from contextlib import chdir
from unittest import mock

import pytest

from raftdjango.ops.errors import UsageError
from tests.raftdjango.cli.script import parse

pytestmark = pytest.mark.cluster

PRODUCTION = ["--domain=example.com", "--machines=a,b,c", "--backups=none", "--alerts=none"]
BUCKET = 'STORAGES = {"default": {"BACKEND": "storages.backends.s3.S3Storage"}}'
POSTGRESQL = 'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "live"}}'
CACHED_SESSIONS = (
    'SESSION_ENGINE = "django.contrib.sessions.backends.cache"\n'
    'CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache"}}'
)


def test_open_question_without_a_terminal_names_its_flag(site):
    assert "--cache or --no-cache" in site.rejection()
    assert "with --yes" in site.rejection("--cache", "--uploads", "--no-production")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "is_built"),
    [("", True), ('COMPRESS_STORAGE = "storages.backends.s3.S3Storage"', False)],
)
def test_compressor_gets_its_build_commands(site, setting, is_built):
    site.add_module("production", 'INSTALLED_APPS = [*INSTALLED_APPS, "compressor"]', setting)
    site.append("templates/base.html", "{% compress css %}{% endcompress %}")
    output = site.plan(*PRODUCTION)
    assert ('["manage.py collectstatic", "manage.py compress"]' in output) == is_built
    assert ("+COMPRESS_OFFLINE = True" in output) == is_built


def test_settings_select_no_defaults(site):
    output = site.plan(*PRODUCTION)
    assert "keep_lock" not in output
    assert "defaults=" not in output


@pytest.mark.parametrize("option", ["--keep-lock", "--no-keep-lock"])
def test_removed_option_points_to_the_changelog(option):
    with pytest.raises(UsageError, match=r"has been removed.*changelog"):
        parse("init", option)


def test_questions_on_a_terminal(site, monkeypatch):
    features = ["what?", "n", ""]
    network = ["example.com", "", "a b c", "10.0.0.8, 10.0.0.9"]
    production = ["y", "", "", *network, "admin", "s3://b", "a@example.com", ""]
    terminal = io.StringIO("\n".join([*features, *production, "n"]))
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    output = site.rejection()
    assert "+configure(globals(), uploads=True)" in output
    assert 'name="mysite", domain="example.com", ssh_user="admin"' in output
    assert 'balancer=["10.0.0.8", "10.0.0.9"]' in output
    assert "--env AWS_ACCESS_KEY_ID" in output
    assert "Windows will need WSL 2" in output
    assert "not confirmed" in output


@pytest.mark.parametrize(
    ("settings", "packages"),
    [("", {"gunicorn"}), ('ASGI_APPLICATION = "mysite.asgi.app"', {"uvicorn", "websockets"})],
)
def test_production_requires_only_a_web_server(site, requirements_plan, settings, packages):
    site.append("mysite/settings.py", settings)
    with mock.patch("raftdjango.init.plan.plan_requirements") as plan_requirements:
        plan_requirements.return_value = requirements_plan
        site.plan(*PRODUCTION)
    assert plan_requirements.call_args.kwargs["packages"] == packages


def test_notes_about_the_requirements_are_shown(site, requirements_plan):
    requirements_plan.notes = ["The versions differ."]
    assert "* The versions differ." in site.init("--yes", "--dry-run")


def test_domain_that_cannot_get_a_certificate_is_rejected(site):
    assert "cannot obtain a certificate" in site.rejection("--yes", *PRODUCTION, "--domain=.a.test")


def test_yes_does_not_decide_whether_existing_uploads_are_public(site):
    site.append("media/invoices/1.txt", "private")
    assert "--no-public-uploads" in site.rejection("--yes")
    assert "public_uploads" not in site.plan("--no-public-uploads")


def test_the_question_about_uploads_lists_directories_that_have_no_files_yet(site):
    site.append("media/invoices/1.txt", "private")
    site.append(
        "gallery/models.py",
        "from django.core.files.storage import FileSystemStorage",
        "from django.db import models",
        "class Photo(models.Model):",
        "    image = models.FileField(upload_to='photos/%Y/')",
        "    dated = models.FileField(upload_to='%Y/')",
        "    computed = models.FileField(upload_to=lambda row, name: name)",
        "    elsewhere = models.FileField(upload_to='other/', storage=FileSystemStorage('/srv'))",
    )
    site.append("imagekit/__init__.py", "")
    site.add_settings("INSTALLED_APPS = [*INSTALLED_APPS, 'gallery', 'imagekit']")
    question = site.rejection("--yes")
    assert "directories include: CACHE/ invoices/ photos/." in question
    assert "The thumbnails of all images share CACHE/, so keep the thumbnails private" in question


@pytest.mark.parametrize(
    ("settings", "feature"),
    [
        (BUCKET, "uploads"),
        (f'if "BUCKET" in os.environ: {BUCKET}', "uploads"),
        (CACHED_SESSIONS, "cache"),
    ],
    ids=["bucket", "conditional-bucket", "sessions"],
)
def test_feature_that_would_leave_data_behind_is_not_enabled(site, settings, feature):
    site.add_settings(settings)
    assert f"{feature}=True" not in site.plan()
    assert f"--no-{feature}" in site.rejection("--yes", f"--{feature}")


def test_public_uploads_option_reports_why_the_uploads_cannot_move(site):
    site.add_settings(f'if "BUCKET" in os.environ: {BUCKET}')
    output = site.rejection("--yes", "--public-uploads=images/")
    assert "depends on a condition" in output
    assert "omit --public-uploads" in output
    site.plan()


def test_settings_that_production_inherits_from_a_development_module_are_named(site):
    site.add_module("development", "DEBUG = True", "CORS_ALLOW_ALL_ORIGINS = True")
    output = site.plan("--settings=mysite.development", *PRODUCTION)
    assert "changes to these settings: CORS_ALLOW_ALL_ORIGINS. " in output


def test_celery_is_set_up_even_if_the_broker_url_is_already_ours(site):
    site.add_settings('CELERY_BROKER_URL = "raftdjango://"')
    assert "celery=True" in site.plan("--broker-is-empty")


def test_events_that_keep_an_idle_site_writing_are_named(site):
    site.add_settings("CELERY_WORKER_SEND_TASK_EVENTS = True")
    assert "set it to False" in site.plan("--celery", "--broker-is-empty")
    site.add_settings("CELERY_WORKER_SEND_TASK_EVENTS = False")
    assert "SEND_TASK_EVENTS makes" not in site.plan("--celery", "--broker-is-empty")


def test_broker_is_replaced_only_if_it_is_empty(site):
    # Simulate that the package is missing, as it is until `init` installs the extra.
    site.add_settings('import sys; sys.modules["django_celery_results"] = None')
    site.add_settings('CELERY_BROKER_URL = "redis://redis.invalid"')
    assert "--broker-is-empty" in site.rejection("--yes", "--celery")
    assert "celery=True" in site.plan("--broker-is-empty")


@pytest.mark.parametrize(
    ("override", "reason"),
    [
        (POSTGRESQL, "own data (uploads)"),
        (f"{POSTGRESQL}\n{BUCKET}", "loses the alias 'cache'"),
        ('DATABASES["default"]["NAME"] = os.environ["FILE"]', "own data (database, uploads)"),
        ('MEDIA_ROOT = BASE_DIR / "live"', "own data (uploads)"),
        ("import only_on_the_server", "No module named 'only_on_the_server'"),
    ],
    ids=["server", "server-and-bucket", "file", "uploads", "unloadable"],
)
def test_module_with_other_data_never_inherits_the_call(site, override, reason):
    site.add_module("production", override)
    output = site.rejection("--yes")
    assert reason in output
    assert "end of mysite/settings.py: from raftdjango.settings import configure" in output


def test_production_with_other_data_is_extended_by_a_new_module(site):
    site.add_module("production", POSTGRESQL, BUCKET, 'TOKEN = os.environ["PAYMENT_TOKEN"]')
    site.add_module("dev")  # This follows the advice in the previous test's error.
    output = site.plan("--settings=mysite.dev", *PRODUCTION)
    assert "Write mysite/dev.py, mysite/cluster.py." in output
    assert "+from .production import *" in output
    assert 'cache=True, database=BASE_DIR / "db.sqlite3")' in output
    assert "environment variables: PAYMENT_TOKEN." in output


def test_variable_may_select_another_database_on_the_server(site):
    site.add_settings('DATABASES["default"]["NAME"] = os.environ.get("DB_FILE", "db.sqlite3")')
    for name in ("dev", "production", "test"):
        site.add_module(name, "DEBUG = False")
    assert "Write mysite/test.py, mysite/dev.py." in site.plan("--settings=mysite.dev")


@pytest.mark.slow
def test_modules_with_the_same_data_get_their_own_call(site):
    site.add_module("production", 'CACHES = {"default": {"BACKEND": "redis"}}')
    site.add_module("staging", "DEBUG = False")
    site.add_module(
        "test_settings", 'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}}'
    )
    site.add_module("script", 'open("the script has run", "w")')
    output = site.plan(*PRODUCTION)
    assert "Write mysite/settings.py, mysite/production.py, mysite/test_settings.py." in output


def test_new_production_settings_import_raftdjango_before_any_variable_is_read(site):
    lines = "+from raftdjango.settings import configure_production + +from .settings import *"
    assert lines in site.plan(*PRODUCTION)


def test_module_that_selects_the_environment_is_not_edited(site):
    site.append("mysite/live.py", POSTGRESQL)
    site.add_settings('if "LIVE" in os.environ:', "    from .live import *")
    assert "imports mysite.live only in some environments" in site.rejection("--yes")


def test_invalid_argument_is_found_before_any_change(site):
    output = site.rejection("--yes", *PRODUCTION, "--mail=smtp://user:hunter2@mail.invalid")
    assert "'mail' is invalid" in output
    assert "hunter2" not in output


def test_src_layout_with_and_without_manage_py(site):
    (site.root / "src").mkdir()
    for name in ("manage.py", "mysite"):
        (site.root / name).rename(site.root / "src" / name)
    assert "+/src/raft/" in site.plan()
    (site.root / "src/manage.py").unlink()
    assert "--settings" in site.rejection("--yes")
    assert "Write src/mysite/settings.py." in site.plan("--settings=mysite.settings")


def test_site_is_not_named_after_its_source_directory(site):
    source = site.root / "shop/src"
    source.mkdir(parents=True)
    (site.root / "mysite").rename(source / "config")
    with chdir(source):
        assert 'name="shop"' in site.plan("--settings=config.settings", *PRODUCTION)


def test_manual_settings_gain_only_the_requested_features(site):
    site.add_settings(
        'INSTALLED_APPS = ["raftdjango"]',
        'DATABASES["default"]["ENGINE"] = "raftdjango.backends.sqlite3"',
    )
    site.add_module("production", 'RAFTDJANGO = {"NODES": {"n1": "https://n1.invalid:7001"}}')
    assert "+configure" not in site.plan(*PRODUCTION)
    assert "+configure(globals(), cache=True) " in site.plan("--cache")
    assert "own data (uploads)" in site.rejection("--yes", "--uploads")


def test_project_that_replicates_only_some_models_is_not_switched(site):
    site.add_settings(
        'DATABASES["shared"] = {"ENGINE": "raftdjango.backends.sqlite3", "NAME": "s"}'
    )
    assert "'shared' but not 'default'" in site.rejection("--yes")


def test_selected_production_module_is_not_configured_twice(site):
    nodes = 'RAFTDJANGO = {"NODES": {"n1": "https://n1.invalid:7001"}}'
    site.append("deploy/live.py", "from mysite.settings import *", nodes)
    site.add_module("dev")
    output = site.plan("--settings=mysite.dev", "--production-settings=deploy.live")
    assert "deploy.live already configures production" in output


def test_selected_production_module_is_protected_in_any_directory(site):
    site.append("deploy/live.py", "from mysite.settings import *", POSTGRESQL)
    output = site.rejection("--yes", "--production-settings=deploy.live", *PRODUCTION)
    assert "deploy.live would inherit" in output


def test_requirements_that_cannot_be_edited_stop_the_command(site, requirements_plan):
    requirements_plan.manual_lines = ["poetry add raftdjango"]
    assert "poetry add raftdjango" in site.rejection("--yes")


def test_database_in_version_control_gets_a_note(site):
    site.sql("CREATE TABLE note (id INTEGER PRIMARY KEY)")
    subprocess.check_call(["git", "init", "--quiet"])
    subprocess.check_call(["git", "add", "db.sqlite3"])
    assert "'git rm --cached db.sqlite3'" in site.plan()
    subprocess.check_call(["git", "rm", "--cached", "db.sqlite3"])
    assert "Git tracks" not in site.plan()


def test_uploads_that_would_be_committed_get_a_note(site):
    site.add_settings('MEDIA_ROOT = BASE_DIR / "media"')
    site.append("media/logo.png")
    site.append("media/invoice.pdf")
    subprocess.check_call(["git", "init", "--quiet"])
    assert "Git tracks" not in site.plan("--no-public-uploads")
    subprocess.check_call(["git", "add", "media/logo.png"])
    assert "Git tracks files in media, " in site.plan("--no-public-uploads")


def test_uploads_of_mezzanine_stay_in_their_directory(site):
    site.append("filebrowser_safe/__init__.py")
    site.add_settings('INSTALLED_APPS = ["filebrowser_safe"]')
    assert "media library" in site.rejection("--yes", "--uploads")


def test_uploads_among_the_source_files_are_not_left_behind(site):
    site.append(
        "mysite/models.py",
        "from django.db import models",
        "class Scan(models.Model): file = models.FileField()",
    )
    site.add_settings('INSTALLED_APPS = ["mysite"]', "MEDIA_ROOT = BASE_DIR")
    assert "among the project's source files" in site.rejection("--yes", "--dry-run", "--uploads")


def test_database_is_not_imported_as_an_upload(site):
    site.append("media/a.txt", "an upload")
    site.add_settings('DATABASES["default"]["NAME"] = MEDIA_ROOT / "db.sqlite3"')
    assert "also contains the database" in site.rejection("--yes", "--dry-run", "--uploads")


def test_broker_with_queued_tasks_is_not_replaced(site, monkeypatch):
    site.add_settings('CELERY_BROKER_URL = "redis://redis.invalid"')
    terminal = io.StringIO("n\n")
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    output = site.rejection("--cache", "--uploads", "--celery")
    assert "Let the workers finish the queued tasks" in output


def test_existing_module_is_not_overwritten_by_new_production_settings(site):
    site.add_module("production", POSTGRESQL, BUCKET)
    site.add_module("dev")
    site.append("mysite/cluster.py", "def k_means(): pass")
    output = site.rejection("--yes", "--dry-run", "--settings=mysite.dev", *PRODUCTION)
    assert "cannot create the module mysite.cluster" in output


def test_one_machine_needs_backups_elsewhere(site):
    output = site.plan(*PRODUCTION, "--machines=10.0.0.1")
    assert 'machines={"n1": "10.0.0.1"}' in output
    assert "add two addresses" in output
    assert "pass --backups s3://BUCKET" in output


def test_queue_worker_is_declared(site):
    site.append("django_tasks_db/__init__.py", "")
    site.add_settings(
        'INSTALLED_APPS += ("django_tasks_db",)',
        'TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}',
    )
    output = site.plan(*PRODUCTION)
    assert """processes={"tasks": "manage.py db_worker --queue-name '*'"},""" in output
