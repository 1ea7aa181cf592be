"""The commands of docs/guides/leaving.md move a site to stock SQLite, and to PostgreSQL and Redis."""

import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests import ROOT
from tests.support.harness import Server
from tests.support.postgresql import running_postgresql
from tests.support.waiting import wait_until
from tests.system.celery.brokers import Redis
from tests.system.init.checkout import stop_raftnode
from tests.system.manual import leaving_project as project
from tests.system.recipes.page import Page

pytestmark = pytest.mark.cluster

REDIS_BACKENDS = """
CACHES = dict(default=dict(BACKEND="django_redis.cache.RedisCache", LOCATION="redis://{0}/1"))
CHANNEL_LAYERS = dict(
    default=dict(BACKEND="channels_redis.core.RedisChannelLayer", CONFIG=dict(hosts=["redis://{0}/2"]))
)
"""


class Site:
    """A project in a directory. Its raftnode starts and exits by itself."""

    def __init__(self, directory):
        self.directory = directory
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "RAFTDJANGO_LOCAL": "1",
            # Python could use stale bytecode if the settings change twice within a second.
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        for name, text in project.FILES.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)

    def configure(self, *parts):
        (self.directory / "settings.py").write_text(project.COMMON + "".join(parts))

    def run(self, commands, *, stdin="", fails=False):
        """Return the output of shell commands, or their error output if `fails` is set."""
        done = subprocess.run(
            ["bash", "-eo", "pipefail", "-c", commands],
            cwd=self.directory,
            env=self.environment,
            input=stdin,
            capture_output=True,
            text=True,
        )
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done.stderr if fails else done.stdout

    def python(self, code, *, fails=False):
        output = self.run('python manage.py shell -c "$(cat)"', stdin=code, fails=fails)
        return re.sub(r"\A\d+ objects imported automatically.*\n+", "", output)


@pytest.fixture
def site():
    # The paths of pytest's own directories are too long for the raftnode's sockets.
    with tempfile.TemporaryDirectory(prefix="leaving") as directory:
        site = Site(Path(directory))
        yield site
        stop_raftnode(site.directory)


@contextmanager
def running(server):
    try:
        server.start()
        yield server
    finally:
        server.kill()


@pytest.fixture
def postgresql_port():
    with running_postgresql() as port:
        yield port


def test_leaving_for_sqlite(site):
    page = Page("guides/leaving.md")
    replicated = project.SECOND_DATABASE, project.REPLICATED
    site.configure(*replicated)
    site.python(project.MIGRATE + "call_command('migrate', 'shop', database='second')")
    second = "Coupon.objects.using('second').create(code='kept', percent=5)"
    assert site.python(project.ADD_TRIGGER + project.ADD_AUDITED_ORDER + second) == "1\n"

    site.run(page.take("raftdjango backup export\n"))
    stop_raftnode(site.directory)
    site.configure(project.EXPORTED_SQLITE)
    site.run(page.take("remove_stale_contenttypes"), stdin="yes\n")
    counts = """
print(Order.objects.count(), Coupon.objects.using("second").get().code)
print(Permission.objects.filter(content_type__app_label="raftdjango").count())
"""
    assert site.python(project.ADD_AUDITED_ORDER + counts) == "1\n2 kept\n0\n"

    # The cluster's own file has working triggers too, even without the raftdjango app.
    site.configure()
    assert site.python(project.ADD_AUDITED_ORDER) == "1\n"


@pytest.mark.slow
@pytest.mark.needs("initdb", "redis-server", "sqlite3")
def test_leaving_for_postgresql_and_redis(site, postgresql_port, tmp_path):
    page = Page("guides/leaving.md")
    files = Page("guides/files.md").take("import configure")
    site.configure(project.REPLICATED, files, project.SHARDS_AND_BROKER)
    site.python(project.MIGRATE + project.USE_CACHE_AND_CHANNELS + project.SAVE_SESSION)
    before = site.python(
        project.FILL_SHARDS + project.DESCRIBE.format(aliases=["shard_0", "shard_1"])
    )
    assert "invoice 2" in before

    with running(Redis(tmp_path / "redis")) as redis:
        url = redis.settings["CELERY_BROKER_URL"]
        move_tasks = page.take("QueuedTask").replace("redis://localhost:6379/0", url)
        assert site.run(page.take("Message.objects")) == "0\n"
        (site.directory / "move_tasks.py").write_text(move_tasks)
        assert site.run(page.command("raftdjango manage shell <")).endswith("Not moved: []\n")
        site.run(page.take("--uploads") + page.take("export/default.yaml"))
        find_repeated_keys = page.take("seen = {}")
        assert "shop.coupon have the key welcome" in site.python(find_repeated_keys, fails=True)
        site.python("Coupon.objects.using('shard_1').update(code='hello')\n" + find_repeated_keys)
        site.run(page.take("for shard in"))

        site.configure('DATABASES = {"default": sqlite("merged.sqlite3")}')
        site.run(page.take("loaddata"))
        assert site.python(project.DESCRIBE.format(aliases=["default"])) == before

        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "site"}
        database |= {"HOST": "127.0.0.1", "PORT": postgresql_port}
        site.configure(
            f"DATABASES = {{'default': {database}}}\nCELERY_BROKER_URL = {url!r}\n",
            REDIS_BACKENDS.format(urlsplit(url).netloc),
        )
        site.run(page.take("loaddata"))
        assert site.python(project.DESCRIBE.format(aliases=["default"])) == before
        site.run(page.take("remove_stale_contenttypes"), stdin="yes\n" * 3)
        new_rows = """
Order.objects.create()
User.objects.create(username="new")
print(Order.objects.count(), Coupon.objects.count(), *User.objects.get(username="ada").get_all_permissions())
"""
        assert (
            site.python(new_rows + project.USE_CACHE_AND_CHANNELS + project.CHECK_SESSION)
            == "3 2 shop.add_order\n"
        )

        command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "-P", "solo"]
        command += ["--without-mingle", "--without-gossip"]
        log = tmp_path / "worker.log"
        worker = Server(command, port=0, log=log, environment=site.environment, cwd=site.directory)
        worker.launch()
        try:
            wait_until(lambda: len(list(site.directory.glob("*.done"))) == 2, "both tasks")
        finally:
            worker.kill()
    assert json.loads((site.directory / "now.done").read_text()) == ["now", None]
    name, eta = json.loads((site.directory / "later.done").read_text())
    assert (name, eta is None) == ("later", False)
