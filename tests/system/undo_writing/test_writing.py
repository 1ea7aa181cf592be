"""An undo writes what its preview showed, loses no other write, and can be repeated."""

import pytest

from tests.support.harness import Cluster

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    archive = tmp_path_factory.mktemp("archive")
    cluster = Cluster(tmp_path_factory.mktemp("c"), 1, COMMIT_TIMEOUT_S=60, ARCHIVE=str(archive))
    cluster.django_settings = "tests.system.undo_writing.settings"
    cluster.files += [f"{alias}.sqlite3" for alias in ("files", "shard_keys", "shard_0", "shard_1")]
    with cluster:
        cluster.start_and_migrate()
        cluster.worker("n1").call("prepare")
        yield cluster


@pytest.fixture(scope="module")
def worker(cluster):
    return cluster.worker("n1")


@pytest.mark.parametrize(
    "case",
    [
        "references_span_databases",
        "an_unrelated_last_moment_write_is_kept_without_waiting_for_the_archive",
        "a_last_moment_write_of_the_same_value_stops_the_undo",
        "a_save_that_changes_nothing_stops_the_undo",
        "an_undo_that_stops_between_databases_can_be_repeated",
        "a_write_after_the_lock_is_lost_stops_the_undo",
        "a_save_between_the_last_check_and_the_commit_is_reported",
        "a_save_of_another_row_just_before_the_commit_is_harmless",
        "a_write_that_the_preview_did_not_show_stops_the_undo",
        "the_archive_is_the_fallback_for_recent_entries",
        "slow_planning_ends_on_a_busy_table",
        "a_last_moment_child_in_a_shard_keeps_its_parent",
        "a_restore_excludes_the_undo",
        "the_undo_is_audited_and_can_empty_the_cache",
        "references_between_databases_are_valid_after_each_commit",
        "an_interrupted_undo_says_how_far_it_got",
        "triggers_do_not_count_twice_and_keep_the_search_index_current",
        "a_trigger_can_reject_or_alter_a_row",
        "a_cascade_in_the_schema_deletes_no_other_row",
        "unusual_names_and_values_return_exactly",
        "an_overwritten_file_gets_its_content_back",
        "a_purge_just_before_the_commit_leaves_no_broken_file",
        "a_last_moment_directory_keeps_a_file_from_returning",
        "a_reused_name_in_a_remote_storage_is_a_conflict",
        "files_on_disk_get_a_note_and_a_reused_name_is_a_conflict",
    ],
)
def test_case(worker, case):
    worker.call(case)


@pytest.mark.parametrize("storage", ["default", "logos"], ids=["own database", "same database"])
@pytest.mark.parametrize(
    "case",
    [
        "a_replaced_upload_returns_after_it_was_purged",
        "a_download_survives_the_removal_of_its_file",
        "an_added_file_stays_if_another_row_names_it",
        "a_reused_name_is_a_conflict",
        "a_file_that_a_later_change_deleted_names_that_change",
    ],
)
def test_uploads(worker, case, storage):
    worker.call(case, storage)


def test_a_killed_undo_can_be_repeated(cluster, worker):
    with pytest.raises(AssertionError, match="a worker died"):
        cluster.worker("n1").call("begin_undo_and_die")
    worker.call("finish_undo")


def test_a_replica_checks_the_last_moment_writes_too(cluster):
    cluster.add_replica("r1", "n1")
    cluster.await_ready("r1")
    on_replica = cluster.worker("r1")
    on_replica.call("an_unrelated_last_moment_write_is_kept_without_waiting_for_the_archive")
    on_replica.call("a_last_moment_write_of_the_same_value_stops_the_undo")
    cluster.dismiss_workers(on_replica)
    cluster.kill("r1")
