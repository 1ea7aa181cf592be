import pytest

from raftdjango.init.requirements import environment


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty repository whose developer runs Django 5.2.1."""
    monkeypatch.setattr(environment, "django_version", lambda: "5.2.1")
    (tmp_path / "project/.git").mkdir(parents=True)
    return tmp_path / "project"
