"""The archiver's two threads record their failures independently."""

import threading
from types import SimpleNamespace

from raftdjango.formats.archive import ArchiveError
from raftdjango.node.archiving import archiver


def test_a_failure_that_the_other_thread_records_at_the_same_time_is_kept(monkeypatch):
    instance = archiver.Archiver.__new__(archiver.Archiver)
    instance._state = SimpleNamespace(name="default", machine="n1", now=lambda: 0.0)
    instance._failure_by_job = {}
    create_failure = archiver._Failure

    def create_failure_after_a_thread_switch(since, message):
        if message == "first":
            thread = threading.Thread(
                target=instance._record_failure, args=("maintenance", ArchiveError("second"))
            )
            thread.start()
            thread.join()
        return create_failure(since, message)

    monkeypatch.setattr(archiver, "_Failure", create_failure_after_a_thread_switch)
    instance._record_failure("segments", ArchiveError("first"))
    messages = {job: failure.message for job, failure in instance._failure_by_job.items()}
    assert messages == {"segments": "first", "maintenance": "second"}
