import sys
from unittest.mock import Mock

from raftdjango.web import preloading


def test_views_are_imported_once_they_can_be(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(preloading, "freeze_heap", Mock())
    monkeypatch.setattr("django.db.connections.close_all", close_all := Mock())
    settings.ROOT_URLCONF = "preloaded_urls"
    preloading.preload_views()
    close_all.assert_called_once()
    (tmp_path / "preloaded_urls.py").write_text("urlpatterns = []")
    monkeypatch.syspath_prepend(tmp_path)
    preloading.preload_views()
    assert sys.modules.pop("preloaded_urls")
