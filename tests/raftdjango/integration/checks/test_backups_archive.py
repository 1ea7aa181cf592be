"""The system checks reject an archive location that is publicly accessible."""

from __future__ import annotations

import pytest

from raftdjango.integration.checks.backups import check_archive

FILES = "django.core.files.storage.FileSystemStorage"


@pytest.mark.parametrize(
    ("where", "found"),
    [
        ("", None),
        ("{}/private", None),
        ("private", None),
        ("{}/not mounted", "W005"),
        ("default", "E018"),
        ("staticfiles", "E018"),
        ("uploads", "E018"),
        ("broken", "E018"),
        ("privat", "E018"),
        ("{}/media/archive", "E018"),
        ("{}/assets/archive", "E018"),
    ],
)
def test_archive_location_must_be_private(settings, tmp_path, where, found):
    (tmp_path / "private").mkdir()
    settings.MEDIA_ROOT = tmp_path / "media"
    settings.STATICFILES_DIRS = [("prefix", tmp_path / "assets")]
    settings.STORAGES = settings.STORAGES | {
        "private": {"BACKEND": FILES, "OPTIONS": {"location": tmp_path / "private"}},
        "uploads": {"BACKEND": FILES},
        "broken": {"BACKEND": "no.such.Storage"},
    }
    settings.RAFTDJANGO = {"ARCHIVE": where.format(tmp_path)}
    assert [message.id for message in check_archive()] == ([f"raftdjango.{found}"] if found else [])
