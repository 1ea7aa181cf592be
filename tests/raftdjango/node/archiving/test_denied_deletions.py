"""No job of the archiver fills a bucket that forbids deletion by retrying."""

from __future__ import annotations

from collections import Counter
from contextlib import closing, nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.conf import CLAIM_FILE_VARIABLE
from raftdjango.formats.archive import files
from raftdjango.formats.archive.markers import Marker
from raftdjango.formats.entries import Barrier
from raftdjango.node.archiving import maintenance
from tests.raftdjango.node.archiving.histories import CLUSTER_ID, Bucket, Site
from tests.raftdjango.node.archiving.virtual_archiver import Machine
from tests.support.archive.writing import ArchivedDatabase

HOUR_S = 3600


def count_files(bucket):
    return Counter(name.split("/")[-2] for name in bucket.files)


@pytest.fixture
def container(tmp_path, monkeypatch, settings):
    settings.ALLOWED_HOSTS = ["shop.test"]
    (tmp_path / "claim").touch()
    monkeypatch.setenv(CLAIM_FILE_VARIABLE, str(tmp_path / "claim"))
    bucket = Bucket()
    bucket.files[Marker(CLUSTER_ID.hex(), "1", "shop.test").path] = b""
    machine = Machine(tmp_path, bucket)
    machine.archiver._claim._clock = lambda: 1_800_000_000 + machine.now

    def run(seconds):
        def wait(interval_s):
            machine.now += 2
            return machine.now > seconds

        machine.archiver._is_stopping = SimpleNamespace(wait=wait)
        machine.archiver._archive_new_entries = lambda: None
        machine.archiver._segment_loop()

    return SimpleNamespace(bucket=bucket, run=run)


def test_container_writes_one_marker_a_minute(container):
    container.run(HOUR_S)
    assert count_files(container.bucket) == {"_markers": 1 + 60}


def test_marker_is_written_as_soon_as_the_bucket_is_reachable_again(container):
    container.bucket.requests_left = 0
    container.run(10)
    container.bucket.requests_left = 2
    container.run(14)
    assert count_files(container.bucket) == {"_markers": 1 + 1}


def test_segment_that_the_storage_renames_is_retried_ever_less_often(tmp_path):
    site = Site(tmp_path)
    site.settle()
    site.commit()
    save = site.bucket._save
    site.bucket._save = lambda name, file: save(f"renamed/{len(site.bucket.files)}", file)
    machine = Machine(tmp_path, site.bucket)
    error = machine.repeat(lambda: site.leader.writer.write(lambda: None), HOUR_S)
    assert "preserves file names" in error
    assert count_files(site.bucket)["renamed"] == 6


class TestMaintenance:
    @pytest.fixture
    def source(self, tmp_path):
        with closing(ArchivedDatabase(Bucket(), tmp_path / "db")) as source:
            source.flush()
            yield source

    def repeat(self, source, tmp_path, seconds, base_required_after=0):
        def take_snapshot(check_stop):
            source.apply(Barrier())
            source.flush()
            source.connection.execute("PRAGMA wal_checkpoint")
            return nullcontext((source.last.index, tmp_path / "db"))

        job = maintenance.TimelineMaintenance(
            source.archive,
            source.timeline.name,
            staging=mock.Mock(
                directory=tmp_path,
                verified_snapshot=take_snapshot,
                restore_indexes=list,
                database_bytes=lambda: 10**9,
            ),
            machine="n1",
            retention_ms=10**12,
            check_stop=lambda: None,
            check_space=lambda size: None,
        )
        return Machine(tmp_path, source.archive.location).repeat(
            lambda: job.run(
                is_writer=True,
                is_trusted=True,
                cluster_ms=source.last.cluster_ms,
                base_required_after=base_required_after,
            ),
            seconds,
        )

    @pytest.fixture(autouse=True)
    def _has_segments_to_merge(self, source, monkeypatch):
        monkeypatch.setattr(maintenance, "MERGE_COUNT", 5)
        for _ in range(5):
            source.apply(Barrier())
            source.flush()

    def test_segments_are_merged_once(self, source, tmp_path):
        assert "Cannot delete" in self.repeat(source, tmp_path, 60)
        counts = count_files(source.archive.location)
        assert (counts[files.MERGED], counts[files.BASES]) == (1, 1)

    def test_corrupt_base_backup_is_retried_ever_less_often(self, source, tmp_path):
        bucket = source.archive.location
        save = bucket._save

        def save_corruptly(name, file):
            save(name, file)
            if name.endswith(files.BASE):
                bucket.files[name] = b"corrupt"
            return name

        bucket._save = save_corruptly
        assert "is corrupt" in self.repeat(source, tmp_path, HOUR_S, base_required_after=5)
        assert count_files(bucket)[files.BASES] == 1 + 6
