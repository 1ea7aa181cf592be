"""Tests of the edits and notes for a project that builds container images."""

import subprocess

import pytest

from raftdjango.init.docker import DockerFiles
from raftdjango.init.local_data import LocalData
from raftdjango.init.project import Project
from raftdjango.init.repository import Repository

pytestmark = pytest.mark.needs("git")

CONTAINER = ["--container", "--domain=example.com", "--backups=none", "--alerts=none"]


@pytest.mark.cluster
def test_dockerfile_gets_an_ignore_file_and_a_note(site):
    site.append("compose/django/Dockerfile", "RUN pip install -r /requirements.txt")
    site.append("compose/django/Dockerfile.dockerignore", "pip-log.txt")
    site.append("compose/nginx/Dockerfile", "FROM nginx")
    output = site.plan()
    assert "+++ .dockerignore" in output
    assert "Check compose/django/Dockerfile: " in output
    assert "Docker reads compose/django/Dockerfile.dockerignore instead" in output


@pytest.mark.parametrize(
    ("rule", "hides_wheel"),
    [("*.sqlite3", False), ("/src/vendor/", True), ("**/*.whl", True), ("*", True)],
)
def test_patterns_are_relative_to_the_context(tmp_path, rule, hides_wheel):
    (tmp_path / ".dockerignore").write_text(rule)
    source = tmp_path / "src"
    docker = DockerFiles(Project(source, None), Repository(tmp_path, exists=False))
    data = LocalData([source / "db.sqlite3"], [source / "raft"])
    wheels = [source / "vendor/raftdjango-1.whl"]
    (edit,) = docker.edits(data, wheels)
    assert {rule, "src/raft", "**/*db.sqlite3*"} <= set(edit.lines())
    assert ("!src/vendor/raftdjango-*.whl" in edit.lines()) == hides_wheel
    edit.path.write_bytes(edit.new)
    assert not list(docker.edits(data, wheels))


@pytest.mark.cluster
def test_new_ignore_file_excludes_secrets_but_not_committed_files(site):
    site.append("Dockerfile", "RUN pip install .")
    site.append("config/defaults.env", "COLOR=blue")
    for arguments in (["init"], ["add", "."]):
        subprocess.run(["git", *arguments], check=True, capture_output=True)
    site.append(".env", "TOKEN=secret")
    output = site.plan(*CONTAINER)
    assert "+.git +**/*.env +!config/defaults.env " in output
    assert "!.env" not in output
    assert "The new .dockerignore changes your image" in output
    assert "*.env" not in site.plan()


@pytest.mark.cluster
def test_new_ignore_file_excludes_the_uploads_that_an_earlier_run_imported(site):
    site.append("media/invoices/1.txt", "private")
    site.init("--yes", "--no-cache", "--no-public-uploads")
    site.init("--yes", *CONTAINER)
    assert "media" in (site.root / ".dockerignore").read_text().splitlines()


@pytest.mark.cluster
def test_existing_ignore_file_only_gets_a_note_about_secrets(site):
    site.append("Dockerfile", "RUN pip install .")
    site.append(".dockerignore", ".git/")
    output = site.plan(*CONTAINER)
    assert ".dockerignore does not list .env, so" in output
    assert "*.env" not in output
