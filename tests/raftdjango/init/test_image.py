"""`init --container` writes the files for an image. tests/system/containers builds and runs it."""

import pytest
import yaml

pytestmark = pytest.mark.cluster

CONTAINER = ["--yes", "--container", "--domain=example.com", "--backups=none", "--alerts=none"]


def test_a_project_without_a_dockerfile_gets_one(site):
    output = site.init(*CONTAINER)
    assert "docker compose --file compose.yaml up --build" in output
    assert "container=True" in (site.root / "mysite/production.py").read_text()
    assert (site.root / "Dockerfile").read_text().endswith('CMD ["raftdjango", "run"]\n')
    ignored = (site.root / ".dockerignore").read_text().splitlines()
    assert {".git", "**/*.env"} <= set(ignored)
    assert any("db.sqlite3" in line for line in ignored)
    services = yaml.safe_load((site.root / "compose.yaml").read_text())["services"]
    assert [service["hostname"] for service in services.values()] == ["n1", "n2", "n3"]


def test_the_files_use_the_port_in_the_settings(site):
    site.add_settings('RAFTDJANGO = {"DEPLOY": {"PORT": 8080}}')
    site.init(*CONTAINER)
    dockerfile = (site.root / "Dockerfile").read_text()
    assert "EXPOSE 8080\n" in dockerfile
    assert "127.0.0.1:${PORT:-8080}/raft/health" in dockerfile
    services = yaml.safe_load((site.root / "compose.yaml").read_text())["services"]
    assert services["n1"]["ports"] == ["127.0.0.1:8001:8080"]


def test_existing_files_are_left_to_their_owner(site):
    (site.root / "docker").mkdir()
    files = {"docker/Dockerfile": "FROM python\nRUN pip install .\n", "docker-compose.yml": "{}\n"}
    for name, text in files.items():
        (site.root / name).write_text(text)
    output = site.init(*CONTAINER)
    assert "Edit docker/Dockerfile." in output
    assert "ENV DJANGO_SETTINGS_MODULE=mysite.production RAFTDJANGO_LOCAL=1" in output
    assert """/raft/health')" ENTRYPOINT []""" in output
    assert 'ENTRYPOINT [] CMD ["raftdjango", "run"]' in output
    assert {name: (site.root / name).read_text() for name in files} == files
    assert not (site.root / "Dockerfile").exists()
    compose = yaml.safe_load((site.root / "compose.raftdjango.yaml").read_text())
    assert compose["services"]["n1"]["build"] == {"context": ".", "dockerfile": "docker/Dockerfile"}


def test_machines_are_for_servers(site):
    assert "RAFTDJANGO_PEERS" in site.rejection(*CONTAINER, "--machines=10.0.0.1")


def test_long_arguments_are_wrapped(site):
    backups = "--backups=s3://mysite-backups?endpoint_url=http://127.0.0.1:1"
    site.init(*CONTAINER, backups, "--alerts=ops@example.com", "--mail=smtp://user@127.0.0.1:1")
    lines = (site.root / "mysite/production.py").read_text().splitlines()
    assert max(map(len, lines)) <= 100


@pytest.mark.needs("git")
def test_variables_that_only_this_computer_has_get_placeholders(site, monkeypatch):
    monkeypatch.setenv("STRIPE_KEY", "exported secret")
    monkeypatch.setenv("COLOR", "blue")
    site.append(".env", "secret")
    site.add_settings(
        'INSTALLED_APPS = ["django.contrib.staticfiles"]',
        'STATIC_URL = "static/"',
        'if os.path.exists(".env"): os.environ["TOKEN"] = Path(".env").read_text()',
        'KEYS = os.environ["STRIPE_KEY"], os.environ["TOKEN"], os.environ["PATH"]',
        'COLOR = os.environ.get("COLOR")',
    )
    output = site.plan(*CONTAINER)
    assert "RUN SECRET_KEY=unused STRIPE_KEY=1 TOKEN=1 python manage.py" in output
    assert "STRIPE_KEY: ${STRIPE_KEY:?}" in output
    assert "exported secret" not in output


def test_variable_that_rejects_a_placeholder_gets_a_note(site, monkeypatch):
    monkeypatch.setenv("REGION", "eu-west")
    site.add_settings('AREA, ZONE = os.environ["REGION"].split("-")')
    assert "could not find out which environment variables" in site.plan(*CONTAINER)
