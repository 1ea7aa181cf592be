"""Backups and the archive are never stored in a public location. These tests call no storage."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.core.management import CommandError
from storages.backends.s3 import S3Storage

from raftdjango.integration.checks.backups import check_archive, check_backup_backends
from raftdjango.ops.backups.storage import find_private_storage, find_storage
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.commands import raftctl

pytestmark = pytest.mark.filterwarnings(
    "ignore:datetime.datetime.utcnow:DeprecationWarning", "ignore:Please install grpcio-status"
)

Config = dict[str, Any]
ALL_USERS = 'uri="http://acs.amazonaws.com/groups/global/AllUsers"'


def s3(backend: str = "storages.backends.s3.S3Storage", **options: Any) -> Config:
    usual = {"bucket_name": "site", "access_key": "none", "secret_key": "none"}
    return {"BACKEND": backend, "OPTIONS": usual | options}


def google(**options: Any) -> Config:
    backend = "storages.backends.gcloud.GoogleCloudStorage"
    return {"BACKEND": backend, "OPTIONS": {"bucket_name": "site"} | options}


def azure(**options: Any) -> Config:
    backend = "storages.backends.azure_storage.AzureStorage"
    usual = {"azure_container": "site", "account_name": "a"}
    return {"BACKEND": backend, "OPTIONS": usual | options}


def ftp(path: str) -> Config:
    location = f"ftp://user:word@127.0.0.1:1/{path}"
    return {"BACKEND": "storages.backends.ftp.FTPStorage", "OPTIONS": {"location": location}}


def directory(path: Path, **options: Any) -> Config:
    backend = "django.core.files.storage.FileSystemStorage"
    return {"BACKEND": backend, "OPTIONS": {"location": path} | options}


class PublicAclStorage(S3Storage):
    def get_object_parameters(self, name: str) -> dict[str, str]:
        return {"ACL": "public-read"}


class Unreachable(S3Storage):
    """Behaves like `S3ManifestStaticStorage` when its bucket is unreachable."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.load_manifest()

    def load_manifest(self) -> Any:
        raise OSError


def privacy_error(settings: Any, new: Config, **others: Config) -> str:
    """Return the error for a backup to the storage, if any. The archive check must agree."""
    settings.STORAGES = settings.STORAGES | others | {"new": new}
    settings.RAFTDJANGO = {"ARCHIVE": "new"}
    errors = [message for message in check_archive() if message.is_serious()]
    try:
        find_private_storage("new", "a.sqlite3")
    except OperationAborted as aborted:
        (error,) = errors
        assert error.id == "raftdjango.E018"
        assert str(aborted).endswith(error.hint)
        assert find_storage("new"), "earlier backups can still be restored"
        return str(aborted)
    assert errors == []
    return ""


@pytest.mark.parametrize(
    ("new", "everywhere"),
    [
        (s3(default_acl="public-read-write"), {}),
        (s3(default_acl="authenticated-read"), {}),
        (s3(), {"AWS_DEFAULT_ACL": "public-read"}),
        (s3(default_acl="private"), {"AWS_S3_OBJECT_PARAMETERS": {"ACL": "public-read"}}),
        (s3(object_parameters={"GrantRead": ALL_USERS}), {"AWS_DEFAULT_ACL": "public-read"}),
        (s3(object_parameters={"GrantFullControl": ALL_USERS}), {}),
        (google(), {"GS_DEFAULT_ACL": "publicRead"}),
        (google(), {"GS_OBJECT_PARAMETERS": {"acl": "authenticatedRead"}}),
        (google(default_acl="publicRead", object_parameters={"ACL": "private"}), {}),
    ],
)
def test_public_acl_is_rejected_and_the_suggested_fix_works(
    settings: Any, new: Config, everywhere: Config
) -> None:
    for name, value in everywhere.items():
        setattr(settings, name, value)
    message = privacy_error(settings, new)
    assert '"default_acl" to None and "object_parameters"' in message
    options = new["OPTIONS"] | {"default_acl": None, "object_parameters": {}}
    assert not privacy_error(settings, new | {"OPTIONS": options})


def test_privacy_check_uses_the_effective_acl(settings: Any) -> None:
    assert "object_parameters option" in privacy_error(settings, s3(f"{__name__}.PublicAclStorage"))
    private = s3(default_acl="public-read", object_parameters={"ACL": "private"})
    assert not privacy_error(settings, private)


@pytest.mark.parametrize("alias", ["default", "staticfiles"])
@pytest.mark.parametrize(
    ("public", "new"),
    [
        (s3(), s3(location="backups")),
        (s3(location="media/"), s3(location="media")),
        (s3(location="media"), s3(location="media/backups/")),
        (s3(location="media"), s3(location="./backups/../media//a")),
        (s3(), s3(endpoint_url="https://s3.eu-west-1.amazonaws.com:443/")),
        (s3(endpoint_url="http://localhost:1"), s3(endpoint_url="http://127.0.0.1:1/")),
        (s3(f"{__name__}.Unreachable", location="a"), s3(location="a/b")),
        (s3(location="media", querystring_auth=False), s3(location="backups")),
        (s3(location="media", custom_domain="cdn.invalid"), s3(location="backups")),
        (google(location="media"), google(location="media/backups")),
        (google(location="media", querystring_auth=False), google(location="backups")),
        (google(), s3(endpoint_url="https://storage.googleapis.com")),
        (azure(location="media"), azure(location="backups")),
        (azure(location="media", expiration_secs=60), azure(location="/media/backups")),
    ],
)
def test_public_bucket_is_rejected_and_the_suggested_fix_works(
    settings: Any, alias: str, public: Config, new: Config
) -> None:
    message = privacy_error(settings, new, **{alias: public})
    assert f"STORAGES[{alias!r}]" in message
    (option,) = [option for option in new["OPTIONS"] if f'Set "{option}" to a private' in message]
    assert not privacy_error(settings, new | {"OPTIONS": new["OPTIONS"] | {option: "own"}})


@pytest.mark.parametrize(
    ("public", "new"),
    [
        (s3(location="media"), s3(location="media-backups")),
        (s3(location="a", querystring_auth=False, default_acl="public-read"), s3(location="b")),
        (s3(), s3(endpoint_url="https://s3.other.invalid")),
        (s3(), google()),
        (azure(), azure(account_name="other")),
        (azure(location="media", expiration_secs=60), azure(location="backups")),
    ],
)
def test_private_location_next_to_public_files_is_accepted(
    settings: Any, public: Config, new: Config
) -> None:
    assert not privacy_error(settings, new, default=public)


def test_name_that_resolves_into_a_public_location_is_rejected(
    settings: Any, tmp_path: Path
) -> None:
    """The archive has a directory for each database, in this case "default"."""
    settings.MEDIA_ROOT = tmp_path / "default"
    settings.RAFTDJANGO = {"ARCHIVE": "new"}
    for new in (s3(), directory(tmp_path)):
        settings.STORAGES = settings.STORAGES | {"default": s3(location="default"), "new": new}
        assert find_private_storage("new", "backups/a")
        with pytest.raises(CommandError, match="private location"):
            raftctl("backup", "--storage", "new", "./default/a")
        assert [message.id for message in check_archive()] == ["raftdjango.E018"]


def test_whitenoise_upload_and_app_static_directories_are_rejected(
    settings: Any, tmp_path: Path
) -> None:
    settings.WHITENOISE_ROOT = tmp_path / "root"
    uploads = directory(tmp_path / "uploads", base_url="/uploads/")
    static = Path(apps.get_app_config("raftdjango").path, "static")
    for public in (tmp_path / "root", tmp_path / "uploads", static):
        assert "outside the media" in privacy_error(
            settings, directory(public / "a"), uploads=uploads
        )
    assert not privacy_error(settings, directory(tmp_path / "a"))


@pytest.mark.parametrize("more", [[], ["--all"]])
def test_backup_file_in_media_root_is_rejected(
    settings: Any, tmp_path: Path, more: list[str]
) -> None:
    settings.MEDIA_ROOT = tmp_path
    with pytest.raises(CommandError, match="which is publicly accessible"):
        raftctl("backup", tmp_path / "a", *more)
    assert not list(tmp_path.iterdir())


def test_other_backends_get_a_warning(
    settings: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert privacy_error(settings, ftp("media/backups"), default=ftp("media"))
    assert not privacy_error(settings, ftp("backups"))
    assert [item.id for item in check_backup_backends() if item.is_serious()] == ["raftdjango.W006"]
    monkeypatch.setattr("storages.backends.ftp.FTPStorage.exists", lambda self, name: True)
    with pytest.raises(CommandError, match="already exists in the storage"):
        raftctl("backup", "--storage", "new", "a")
    assert "not safe. FTPStorage" in capsys.readouterr().err
