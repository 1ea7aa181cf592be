"""`init` reports every obstacle in a project together, before its first question."""

import io
import sqlite3
from contextlib import closing

import pytest

pytestmark = pytest.mark.cluster

POSTGRESQL = 'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "live"}}'
FAILING_CHECK = """\
from django.core import checks
checks.register(lambda **kwargs: [checks.Error("The shop is broken.")])
"""


@pytest.fixture
def answer(monkeypatch):
    """Attach a terminal on which the user types the given lines."""

    def answer(*lines):
        terminal = io.StringIO("".join(f"{line}\n" for line in lines))
        terminal.isatty = lambda: True
        monkeypatch.setattr("sys.stdin", terminal)

    return answer


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    "options", [[], ["--yes", "--domain=a.test", "--backups=none", "--alerts=none"]]
)
def test_all_obstacles_are_reported_together(site, requirements_plan, answer, options):
    site.add_settings('if "BUCKET" in os.environ: STORAGES = {}', FAILING_CHECK)
    site.add_module("staging", "import only_on_staging")
    site.add_module("settings_demo", 'DATABASES["default"]["NAME"] = os.environ["DB_FILE"]')
    site.append(".gitignore", "production.py", "cluster_settings.py")
    site.append("raftdjango.toml", "[")
    requirements_plan.manual_lines = ["poetry add raftdjango"]
    answer()
    with closing(sqlite3.connect(site.root / "db.sqlite3")):
        output = site.rejection("--uploads", "--container", "--machines=a", *options)
    obstacles = [
        "STORAGES depends on a condition",
        "is open in another program",
        "only_on_staging",
        "mysite.settings_demo would inherit",
        "cannot be combined with --machines",
        "poetry add raftdjango",
        "raftdjango.toml cannot be read",
        "the deploy would omit that file",
        *([] if options else ["The shop is broken."]),
    ]
    assert [text for text in obstacles if text not in output] == []
    assert f"init has found {len(obstacles)} problems." in output
    assert output.count("init would have added") == 1
    assert "[Y/n]" not in output


def test_obstacle_for_production_follows_the_decision_to_configure_it(site, answer):
    site.append("mysite/base.py", (site.root / "mysite/settings.py").read_text())
    (site.root / "mysite/settings.py").write_text("from .base import *\n")
    site.append("mysite/production.py", "from .base import *", "import only_on_the_server")
    answer("", "", "y")
    output = site.rejection()
    assert "mysite.production does not load" in output
    assert "services be called" not in output


def test_obstacle_that_an_answer_avoids_is_announced_before_the_questions(site, answer):
    site.add_module("production", POSTGRESQL)
    answer("n", "n", "n")
    warning, _, rest = site.init("--dry-run").partition("[Y/n]")
    assert "With the default answers, init will stop: mysite.production would inherit" in warning
    assert "+configure(globals())" in rest


def test_assumed_answers_reject_nothing_that_the_real_answers_allow(site, answer):
    answer("y")
    options = ["--cache", "--uploads", "--name=shop", "--mail=none"]
    options += ["--domain=.example.com", "--backups=none", "--alerts=none"]
    assert "container=True" in site.init("--dry-run", *options)
