from types import SimpleNamespace

import pytest
from django.core.files.storage import FileSystemStorage, InMemoryStorage

from raftdjango.integration.checks import compressor


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"manifest": {}}, ["E097"]),
        ({"manifest": {}, "template": ""}, []),
        ({"manifest": {}, "ENABLED": False}, []),
        ({"build": []}, ["W097"]),
        ({"CSS_HASHING_METHOD": "mtime"}, ["W098"]),
        ({"OFFLINE": False}, ["E097"]),
        ({"OFFLINE": False, "template": "{# {% compress css %} #}"}, []),
        ({"OFFLINE": False, "template": "{% comment %}\n{% compress js %}{% endcomment %}"}, []),
        ({"OFFLINE": False, "template": "{# a #}{% compress css %}{# b #}"}, ["E097"]),
        ({"OFFLINE": False, "template": "{% compress css inline %}"}, []),
        ({"OFFLINE": False, "storage": FileSystemStorage("/elsewhere")}, ["W097"]),
        ({"OFFLINE": False, "storage": InMemoryStorage()}, []),
    ],
)
def test_compressor(settings, tmp_path, monkeypatch, changes, expected):
    values = {
        "ENABLED": True,
        "OFFLINE": True,
        "OUTPUT_DIR": "CACHE",
        "CSS_HASHING_METHOD": "content",
        "template": "{% compress css %}",
        "manifest": {"key": "<link>"},
        "storage": FileSystemStorage(tmp_path / "static"),
        "build": ["manage.py compress"],
    } | changes
    imports = {
        "compressor.storage.default_storage": values["storage"],
        "compressor.cache.get_offline_manifest": lambda: values["manifest"],
    }
    (tmp_path / "base.html").write_text(values["template"])
    nodes = {node: f"https://{node}.invalid:7001" for node in ("n1", "n2")}
    settings.RAFTDJANGO = {"NODES": nodes, "DEPLOY": {"BUILD": values["build"]}}
    monkeypatch.setattr(compressor, "_setting", values.get)
    monkeypatch.setattr(compressor, "import_string", imports.get)
    monkeypatch.setattr(compressor, "apps", SimpleNamespace(is_installed=lambda name: True))
    monkeypatch.setattr(compressor, "sys", SimpleNamespace(prefix=tmp_path / ".venv"))
    monkeypatch.setattr(compressor, "get_template_directories", lambda: {tmp_path})
    assert not compressor.check_compressor()
    monkeypatch.setenv(compressor.DEPLOYING_VARIABLE, "1")
    assert [message.id[-4:] for message in compressor.check_compressor()] == expected
