"""An image has the files that Git keeps. tests/system/containers checks that with a real build."""

import random
import shutil
import subprocess
from pathlib import Path

import pytest

from raftdjango.hosting.deploy.used_files import Use
from raftdjango.init.dockerignore import GitBlock, Needs
from raftdjango.init.repository import Repository
from raftdjango.init.text import Edit
from raftdjango.utils.files.ignore_rules import (
    docker_excludes,
    old_docker_excludes,
    parse_docker,
    walk_as_git,
)
from tests.raftdjango.init.ignore_cases import create_random_project, git, kept_by_git, write

pytestmark = pytest.mark.needs("git")

CONTAINER = ["--yes", "--container", "--domain=example.com", "--backups=none", "--alerts=none"]
SECRETS = [".env.local", ".envs/live/django", "deploy.pem", "dump.sql", "mysite/local_settings.py"]
RULES = [".env*", "!.env.example", ".envs/", "*.pem", "/dump.sql", "local_settings.py"]


@pytest.fixture(autouse=True)
def home(tmp_path_factory, monkeypatch):
    directory = tmp_path_factory.mktemp("home")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(directory))
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(directory / "config"))
    return directory


def update(root, context, **needs):
    block = GitBlock(Repository(root, exists=True), context, {})
    edit = block.apply(Edit.of(context / ".dockerignore"), Needs(**needs))
    edit.path.write_bytes(edit.new)
    return edit


def admitted(context, *names):
    rules = parse_docker((context / ".dockerignore").read_text().splitlines())
    return [name for name in names if not docker_excludes(rules, name)]


def list_files(context):
    paths = [path for path in context.rglob("*") if path.is_file() and ".git" not in path.parts]
    return {str(path.relative_to(context)) for path in paths} - {".dockerignore"}


@pytest.mark.parametrize(
    "seeds",
    [[*range(20), 148], pytest.param(range(20, 1000), marks=pytest.mark.slow)],
    ids=["few", "many"],
)
def test_random_rules_have_the_same_effect_as_in_git(tmp_path, seeds):
    for seed in seeds:
        root = tmp_path / str(seed)
        context = create_random_project(root, random.Random(seed))
        update(root, context)
        kept = kept_by_git(context) - {".dockerignore"}
        assert set(admitted(context, *list_files(context))) == kept, seed

        ignored = walk_as_git(root, [], lambda directory: directory.name == ".git")
        found = {
            name for name in list_files(root) if any(map((root / name).is_relative_to, ignored))
        }
        expected = git(root, "ls-files", "-z", "-cio", "--exclude-standard")
        assert found == expected & list_files(root), seed


def test_docker_20_copies_only_the_committed_files_of_an_ignored_directory(tmp_path):
    git(tmp_path, "init")
    write(tmp_path, ".gitignore", text="keys/\nlib\n!*.py\n")
    committed = ["keys/.gitkeep", "shop/lib/a.py"]
    write(tmp_path, *committed)
    git(tmp_path, "add", "--force", *committed)
    names = [*committed, "keys/deploy", "keys/live/deploy", "shop/lib/b"]
    plain = parse_docker(["**/keys", "!keys/.gitkeep"])
    assert not old_docker_excludes(plain, "keys/deploy")
    rules = parse_docker(update(tmp_path, tmp_path).lines())
    assert [name for name in names if not old_docker_excludes(rules, name)] == committed


@pytest.mark.parametrize("own", ["", "*\n!src\n!*.py\n", "**/*.env\n!src/**\n"])
def test_files_that_appear_later_are_covered(tmp_path, home, own):
    git(tmp_path, "init")
    context = tmp_path / "project"
    write(context, "src/manage.py")
    write(home, "git/ignore", text="*.secret")
    write(tmp_path, ".git/info/exclude", text="/project/src/notes.txt")
    write(tmp_path, ".gitignore", text="\n".join([*RULES, "/project/src/keys/", "!config/"]))
    write(context, "src/.gitignore", text="/backups/*\n!/backups/README\n!*.example\n")
    write(context, ".dockerignore", text=own)
    update(tmp_path, context)
    secrets = [*SECRETS[:3], SECRETS[4], "a.secret", "notes.txt", "keys/a", "backups/a"]
    secrets += ["config/a.pem", "keys/a.example"]
    assert admitted(context, *(f"src/{name}" for name in secrets)) == []
    code = ["src/.env.example", "src/backups/README", "src/shop/backups/a.py", "src/dump.sql"]
    assert admitted(context, *code) == code


def test_the_projects_own_lines_keep_their_effect(tmp_path):
    git(tmp_path, "init")
    write(tmp_path, ".gitignore", text="dist/\n.envs/*\n!.envs/.local/\n*.key\n")
    write(tmp_path, ".dockerignore", text=".*\ndocs\n!dist/**\n")
    write(tmp_path, ".envs/.local/django", "docs/index.md", "dist/app.js")
    update(tmp_path, tmp_path)
    with (tmp_path / ".dockerignore").open("a") as file:
        file.write("!public.key\n")
    write(tmp_path, "shop/.gitignore", text="later")
    edit = update(tmp_path, tmp_path)
    assert admitted(tmp_path, ".envs/.local/django", "docs/index.md", "shop/later", "a.key") == []
    # The container reads both files of rules.
    kept = ["dist/app.js", "public.key", ".gitignore", ".dockerignore"]
    assert admitted(tmp_path, *kept) == kept
    assert update(tmp_path, tmp_path).old == edit.new == Path(edit.path).read_bytes()


def test_a_checkout_without_the_built_files_keeps_their_exceptions(tmp_path):
    git(tmp_path, "init")
    write(tmp_path, ".gitignore", text="dist/\n*.min.js\n*.mmdb\n")
    built = ["static/dist/a.js", "static/js/a.min.js"]
    write(tmp_path, *built, "a.mmdb")
    used = [Use(tmp_path / name, "static files", source=tmp_path / "static") for name in built]
    update(tmp_path, tmp_path, used=used, included=[tmp_path / "a.mmdb"])

    shutil.rmtree(tmp_path / "static")
    (tmp_path / "a.mmdb").unlink()
    write(tmp_path, "static/js/committed.js")
    update(tmp_path, tmp_path)
    assert admitted(tmp_path, *built, "a.mmdb") == built

    write(tmp_path, *built)  # The files are here, but the site no longer uses them.
    update(tmp_path, tmp_path)
    assert admitted(tmp_path, *built) == []


def test_built_files_bring_their_source_maps_but_no_secrets(tmp_path):
    git(tmp_path, "init")
    write(tmp_path, ".gitignore", text="dist/\nlib/\nbundle.js*\n*.map\n*.pem\n.env\n")
    built = ["static/dist/a.js", "static/dist/lib/a.otf", "static/bundle.js"]
    maps = ["static/dist/a.js.map", "static/bundle.js.map"]
    secrets = ["static/dist/.env", "static/dist/lib/a.pem"]
    write(tmp_path, *built, *maps, *secrets)
    used = [Use(tmp_path / name, "static files", source=tmp_path / "static") for name in built]
    edit = update(tmp_path, tmp_path, used=used)
    assert admitted(tmp_path, *built, *maps, *secrets) == [*built, *maps]
    assert update(tmp_path, tmp_path, used=used).new == edit.new


def test_an_exception_does_not_admit_the_repository(tmp_path):
    git(tmp_path, "init")
    write(tmp_path, ".gitignore", text="*\n!*/\n!config\n")
    write(tmp_path, ".dockerignore", text=".git")
    update(tmp_path, tmp_path)
    assert admitted(tmp_path, ".git/config") == []


def test_a_submodule_has_its_own_rules(tmp_path):
    for directory in (tmp_path, tmp_path / "theme"):
        git(tmp_path, "init", directory)
    write(tmp_path, ".gitignore", text="lib/")
    write(tmp_path, "theme/.gitignore", text="token")
    write(tmp_path, "theme/lib/a.js", "theme/token")
    update(tmp_path, tmp_path)
    assert admitted(tmp_path, "theme/lib/a.js", "theme/token") == ["theme/lib/a.js"]


@pytest.mark.cluster
def test_init_excludes_secrets_but_keeps_what_the_site_needs(site):
    site.add_settings(
        'INSTALLED_APPS = ["django.contrib.staticfiles"]',
        'STATIC_URL = "static/"',
        'STATICFILES_DIRS = [BASE_DIR / "static", BASE_DIR / "build/assets"]',
        'LOCALE_PATHS = [BASE_DIR / "locale"]',
        'RAFTDJANGO = {"DEPLOY": {"INCLUDE": ["geo"]}}',
    )
    site.append(
        "mysite/production.py",
        "from .settings import *",
        "DEBUG = False",
        'STATICFILES_DIRS = [*STATICFILES_DIRS, ("app", BASE_DIR / "frontend/dist"), "theme"]',
        'WEBPACK_LOADER = {"DEFAULT": {"STATS_FILE": "build/stats.json"}}',
    )
    site.append(".gitignore", *RULES, "build/", "dist/", "*.min.js", "*.mo", "*.mmdb", "*.sql")
    site.append("Dockerfile", "COPY --chown=app chain.pem /etc/", "RUN pip install .")
    site.append("Dockerfile.dockerignore", "docs")
    built = ["static/dist/a.js", "static/js/a.min.js", "theme/a.min.js", "geo/a.mmdb", "chain.pem"]
    write(site.root, *SECRETS, *built, "static/dump.sql", "locale/de/LC_MESSAGES/django.po")
    output = site.init(*CONTAINER)
    assert "excludes the files that Git ignores, such as .env.local, .envs, deploy.pem" in output
    assert admitted(site.root, *SECRETS, "static/dump.sql", "build/token") == []
    built += ["static/js/b.min.js", "build/assets/a.css", "locale/de/LC_MESSAGES/django.mo"]
    built += ["frontend/dist/a.js", "build/stats.json"]
    assert admitted(site.root, *built) == built
    assert "**/*.pem" in (site.root / "Dockerfile.dockerignore").read_text()


@pytest.mark.cluster
def test_init_updates_the_file_of_an_earlier_release(site):
    subprocess.run(["git", "init"], check=True, capture_output=True)
    site.init(*CONTAINER)
    assert "already set up" in site.init("--yes")
    ignore_file = site.root / ".dockerignore"
    ignore_file.write_text(ignore_file.read_text().partition("\n# The files that Git")[0])
    site.append(".gitignore", *RULES)
    assert admitted(site.root, *SECRETS) == SECRETS
    site.init("--yes")
    assert admitted(site.root, *SECRETS) == []
