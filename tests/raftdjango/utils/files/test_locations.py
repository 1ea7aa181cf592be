"""Tests of the archive and backups with real django-storages backends in typical configurations.

The S3 tests use a real server. Google Cloud Storage and Azure Blob Storage are faked.
"""

from __future__ import annotations

import gc
import json
import sqlite3
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import storages
from django.core.management import CommandError

from raftdjango.cli.commands import backup as backups
from raftdjango.formats.archive import open_archive, retention
from raftdjango.formats.archive.writing import write_segment
from raftdjango.integration.checks.backups import check_archive
from raftdjango.ops.backups.storage import downloaded, find_storage
from raftdjango.utils.files.locations import open_storage
from raftdjango.utils.files.privacy import open_private_location
from raftdjango.utils.files.progress import no_progress
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import Shop, contents_of
from tests.raftdjango.ops.commands import raftctl
from tests.support.archive.buckets import Azure, Google
from tests.support.archive.s3 import BUCKET, S3Server
from tests.support.harness import Cluster
from tests.support.needs import find

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings(
        "ignore:datetime.datetime.utcnow:DeprecationWarning",
        "ignore:Please install grpcio-status",
        "ignore:Unclosed file <tempfile.Spooled",
    ),
]

BACKENDS = {
    "local": "django.core.files.storage.FileSystemStorage",
    "s3": "storages.backends.s3.S3Storage",
    "google": "storages.backends.gcloud.GoogleCloudStorage",
    "azure": "storages.backends.azure_storage.AzureStorage",
}
GZIP = {"gzip": True, "gzip_content_types": ["application/octet-stream", "application/vnd.sqlite3"]}
NAME = "daily/mysite-2025-06-02.sqlite3"


def case(kind: str, label: str = "", **options: Any) -> Any:
    marks = [pytest.mark.needs("weed")] if kind == "s3" else []
    label = label or "-".join(f"{name}={value}" for name, value in options.items())
    return pytest.param((kind, options), marks=marks, id=f"{kind}-{label}")


RACES = [
    case("local"),
    case("local", allow_overwrite=True),
    *(
        case(kind, file_overwrite=overwrite)
        for kind in ("s3", "google")
        for overwrite in (True, False)
    ),
    *(case("azure", overwrite_files=overwrite) for overwrite in (True, False)),
]
USUAL = [
    *RACES,
    *(
        case(kind, location=location)
        for kind in list(BACKENDS)[1:]
        for location in ("", "a/b/", "default")
    ),
    case("azure", location="/a"),
    case("s3", gzip=True),
    case("s3", "gzip-all", **GZIP),
    case(
        "google",
        "gzip-all",
        **GZIP,
        object_parameters={"content_type": GZIP["gzip_content_types"][0]},
    ),
    case("s3", bucket_name="versioned"),
    case("s3", default_acl="private", querystring_auth=False, custom_domain="cdn.invalid"),
    case(
        "s3",
        "own-key",
        object_parameters={"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32},
    ),
    *(
        case(kind, "cached", object_parameters={key: "max-age=86400"})
        for kind, key in [
            ("s3", "CacheControl"),
            ("google", "cache_control"),
            ("azure", "cache_control"),
        ]
    ),
]


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """Exclude the objects of earlier tests from the garbage collection that follows each test."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    find("weed")
    with closing(S3Server(tmp_path_factory.mktemp("buckets") / "s3")) as server:
        server.launch()
        for name in (BUCKET, "versioned"):
            server.make_bucket(name)
        server.storage(bucket_name="versioned").bucket.Versioning().enable()
        yield server


@pytest.fixture
def storage_backend(request: Any, settings: Any, monkeypatch: Any, tmp_path: Path) -> Iterator[Any]:
    """An empty storage with the alias "there"."""
    kind, options = request.param
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    if kind == "local":
        (tmp_path / "there").mkdir()
        usual = {"location": tmp_path / "there"}
    elif kind == "s3":
        usual = request.getfixturevalue("s3").options | {"location": uuid4().hex}
    else:
        service = Google() if kind == "google" else Azure()
        request.addfinalizer(service.close)
        for name, value in service.environment.items():
            monkeypatch.setenv(name, value)
        usual = service.options | {"location": "site"}
    there = {"BACKEND": BACKENDS[kind], "OPTIONS": usual | options}
    settings.STORAGES = settings.STORAGES | {"there": there}
    yield storages["there"]
    # django-storages leaves downloads open. Collect them now, so that they cause no warnings in
    # another test.
    gc.collect()
    if kind == "s3" and "location" in options:
        for stored_object in request.getfixturevalue("s3").storage().bucket.objects.all():
            stored_object.delete()


@pytest.fixture
def shop(tmp_path: Path, settings: Any, monkeypatch: Any) -> Iterator[Shop]:
    """This machine has the shop's database, and its raftnode is down."""
    with closing(Shop(tmp_path)) as shop:
        nodes = {"n1": "http://127.0.0.1:1", "n2": "http://127.0.0.1:2"}
        settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft", "NODES": nodes}
        monkeypatch.setattr(backups, "database_path", lambda alias: tmp_path / "source")
        monkeypatch.setattr(backups, "catch_up_for_backup", lambda *_, **__: None)
        shop.order(100)
        yield shop


def back_up(*more: str, name: str = NAME) -> dict[str, Any]:
    return json.loads(raftctl("backup", "--storage", "there", name, "--json", "-v0", *more))


def files() -> list[str]:
    return open_storage("there").list("daily")[1]


def stored(name: str = NAME) -> dict[str, list[Any]]:
    with downloaded(find_storage("there"), name, no_progress) as path:
        with closing(sqlite3.connect(path)) as connection:
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return contents_of(path)


def once(monkeypatch: Any, owner: Any, method: str, when: str, act: Callable[[], object]) -> None:
    """Call `act` just before or just after the next call of a method."""
    original = getattr(owner, method)

    def wrapper(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(owner, method, original)
        if when == "before":
            act()
        result = original(*arguments, **options)
        if when == "after":
            act()
        return result

    monkeypatch.setattr(owner, method, wrapper)


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("storage_backend", USUAL, indirect=True)
def test_the_archive_is_written_merged_pruned_and_backed_up(
    storage_backend: Any, shop: Shop, settings: Any, tmp_path: Path
) -> None:
    settings.RAFTDJANGO |= {"ARCHIVE": "there"}
    assert check_archive() == []
    assert open_archive("default").timeline_names() == []
    shop.timeline.location = open_private_location("there")
    shop.base()
    for _ in range(5):
        shop.order()
        shop.flush()
    for _ in range(2):  # Simulate a retry after a lost response.
        write_segment(
            shop.timeline, [shop.last], after_ms=shop.last.cluster_ms - 1000, machine="n1"
        )
    base = shop.base()
    shop.order()
    newest_base = shop.base()
    index = shop.order()
    shop.flush()

    (timeline,) = open_archive("default").timelines()
    assert len(timeline.segments) >= 6
    waiting = deque(retention.unmerged_segments(timeline))
    assert list(retention.merge(timeline, waiting, machine="n1", check_stop=lambda: None))
    timeline.refresh()
    retention.delete_merged(timeline, lambda: None)
    assert retention.prune(timeline, lambda file: True, timeline.is_intact, lambda: None) == base
    timeline.refresh()
    assert (timeline.bases, len(timeline.segments)) == ([base, newest_base], 2)
    assert not timeline.is_intact(base._replace(name=f"{base.name}-gone"))

    assert back_up("--as-of", "latest")["index"] == index
    assert stored() == shop.states[index]
    with pytest.raises(CommandError, match="already exists in the storage"):
        back_up()


@pytest.mark.parametrize("storage_backend", [case(kind) for kind in BACKENDS], indirect=True)
def test_large_backup_is_uploaded_in_parts(storage_backend: Any, shop: Shop) -> None:
    shop.write(sql("CREATE TABLE large (data)"), sql("INSERT INTO large SELECT zeroblob(9000000)"))
    assert back_up()["bytes"] > 9_000_000
    assert len(stored()["large"][0][0]) == 9_000_000


@pytest.mark.parametrize(
    "storage_backend", [case(kind) for kind in BACKENDS] + [case("s3", gzip=True)], indirect=True
)
def test_unusual_names_work_unless_the_storage_would_decompress_them(
    storage_backend: Any, shop: Shop
) -> None:
    assert back_up(name="größe 100%+.db")["index"]
    assert stored("größe 100%+.db") == shop.states[shop.last.index]
    if hasattr(storage_backend, "base_location") or (
        hasattr(storage_backend, "endpoint_url") and not storage_backend.gzip
    ):
        assert back_up(name="daily/a.gz")["index"]
    else:
        with pytest.raises(CommandError, match="are not compressed"):
            back_up(name="daily/a.gz")
        assert files() == []


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("storage_backend", RACES, indirect=True)
@pytest.mark.parametrize("moment", ["copied", "save", "_save"])
def test_concurrent_backups_to_one_name_leave_one_valid_file(
    storage_backend: Any, shop: Shop, monkeypatch: Any, moment: str
) -> None:
    def other() -> None:
        shop.order()
        results.append(back_up())

    results: list[dict[str, Any]] = []
    where = (
        (backups, "back_up", "after") if moment == "copied" else (storage_backend, moment, "before")
    )
    once(monkeypatch, *where, other)
    results.append(back_up())
    assert [result["file"] for result in results] == [NAME, NAME]
    assert files() == [Path(NAME).name]
    last = [result["index"] for result in results if result["index"]][-1]
    assert stored() == shop.states[last]
    if moment == "copied" or hasattr(storage_backend, "base_location"):
        assert results[1]["index"] is None


BUCKETS = [case("s3"), case("google"), case("azure", overwrite_files=True)]


def slow_machine(storage_backend: Any, shop: Shop, *more: str) -> Callable[[], object]:
    """Return a function that uploads a backup without rechecking that its name is unused."""
    shop.order()
    back_up(*more, name="other")
    with storage_backend.open("other") as file:
        data = file.read()
    shop.order()
    return lambda: storage_backend.save(NAME, ContentFile(data))


@pytest.mark.parametrize("storage_backend", BUCKETS, indirect=True)
@pytest.mark.parametrize("method", ["_save", "_open"])
def test_backup_succeeds_if_another_machine_replaces_it_before_the_check(
    storage_backend: Any, shop: Shop, monkeypatch: Any, method: str
) -> None:
    once(monkeypatch, storage_backend, method, "after", slow_machine(storage_backend, shop))
    assert back_up()["file"] == NAME
    assert files() == [Path(NAME).name]
    assert stored() == stored("other")


@pytest.mark.parametrize("storage_backend", [case("google")], indirect=True)
def test_backup_fails_and_keeps_a_file_of_another_restore_point(
    storage_backend: Any, shop: Shop, monkeypatch: Any
) -> None:
    shop.flush()
    earlier = ("--archive", str(shop.directory), "--as-of", str(shop.last.index))
    once(
        monkeypatch,
        storage_backend,
        "_save",
        "after",
        slow_machine(storage_backend, shop, *earlier),
    )
    with pytest.raises(CommandError, match="already exists in the storage"):
        back_up()
    assert stored() == stored("other")


@pytest.mark.parametrize("storage_backend", [case("google")], indirect=True)
@pytest.mark.parametrize("kept", [0, 30, -1, None])
def test_corrupt_upload_is_deleted(
    storage_backend: Any, shop: Shop, monkeypatch: Any, kept: int | None
) -> None:
    def corrupt() -> None:
        with storage_backend.open(NAME) as file:
            data = file.read()
        # SQLite would not detect the changed byte.
        storage_backend.save(NAME, ContentFile(data[:-1] + b"?" if kept is None else data[:kept]))

    once(monkeypatch, storage_backend, "_save", "after", corrupt)
    with pytest.raises(CommandError, match="corrupted during the upload and has been deleted"):
        back_up()
    assert files() == []
    assert back_up()["index"]


@pytest.mark.parametrize("storage_backend", [case("google")], indirect=True)
@pytest.mark.parametrize("error", [OSError("No route"), KeyboardInterrupt()])
def test_upload_that_cannot_be_verified_is_kept(
    storage_backend: Any, shop: Shop, monkeypatch: Any, error: BaseException
) -> None:
    """Another machine may have verified the file, or may have uploaded it."""

    def fail(*arguments: Any) -> None:
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(storage_backend, "_open", fail)
        with pytest.raises(CommandError, match=r"could not be verified|remains in the storage"):
            back_up()
    assert stored() == shop.states[shop.last.index]


@pytest.mark.parametrize("storage_backend", [case("google")], indirect=True)
def test_only_one_of_two_machines_writes_to_a_directory(
    storage_backend: Any, shop: Shop, monkeypatch: Any
) -> None:
    rejections = []

    def race() -> None:
        with pytest.raises(CommandError, match="another command has begun") as error:
            back_up("--all", name="daily")
        rejections.append(error)

    once(monkeypatch, backups, "back_up", "after", race)
    results = back_up("--all", name="daily")
    assert rejections
    assert len(results) > 1
    assert files() == sorted([*(f"{alias}.sqlite3" for alias in results), "manifest.json"])


@pytest.mark.parametrize("storage_backend", [case("local")], indirect=True)
def test_the_keys_of_shards_are_read_after_the_other_backups(
    storage_backend: Any, shop: Shop, monkeypatch: Any
) -> None:
    def order() -> Iterator[str]:
        yield "default"
        assert [name for name in files() if name.endswith(".sqlite3")] == ["default.sqlite3"]
        yield "other"

    monkeypatch.setattr(backups, "backup_order", order)
    assert list(back_up("--all", name="daily")) == ["default", "other"]


@pytest.mark.parametrize("storage_backend", [case("s3", bucket_name="versioned")], indirect=True)
def test_a_versioned_bucket_keeps_what_is_deleted(storage_backend: Any, shop: Shop) -> None:
    """This is why the manual asks for a lifecycle rule that removes old versions."""
    back_up()
    open_storage("there").delete(NAME)
    assert files() == []
    versions = storage_backend.bucket.object_versions.filter(Prefix=storage_backend.location)
    assert any(version.size for version in versions)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.needs("weed")
def test_concurrent_backups_from_three_machines_give_one_file_per_name(
    s3: S3Server, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setenv("ARCHIVE_S3", json.dumps(s3.options | {"location": "cron"}))
    with Cluster(tmp_path, django_settings="tests.system.archive.settings") as cluster:
        cluster.start_and_migrate()
        names = [f"mysite-{day}.sqlite3" for day in (1, 2)]
        for name in names:
            command = ("raftctl", "backup", "--storage", "archive", name, "--timeout=60")
            with ThreadPoolExecutor() as pool:
                runs = [pool.submit(cluster.manage, name, *command) for name in cluster.running]
            done = [future.result() for future in runs]
            assert any(process.returncode == 0 for process in done), done
            assert all(
                "already exists in the storage" in process.stderr
                for process in done
                if process.returncode
            ), done
        assert s3.storage(location="cron").listdir("") == ([], names)
        cluster.raftctl("n1", "restore", "--storage", "archive", names[-1], "--yes")
