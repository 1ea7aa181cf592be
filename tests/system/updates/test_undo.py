"""The command that `history` prints for an update restores its values, and loses no later write."""

import json

import pytest

from tests.support.harness import Cluster

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """A function that runs code in a process of a running site, and returns its output."""

    def python(code):
        script = f"from tests.system.updates import cases, oracle\n{code}"
        result = cluster.manage("n1", "shell", "--no-imports", "-c", script, timeout_s=800)
        assert result.returncode == 0, result.stderr
        return result.stdout

    archive = tmp_path_factory.mktemp("archive")
    cluster = Cluster(tmp_path_factory.mktemp("c"), 1, COMMIT_TIMEOUT_S=60, ARCHIVE=str(archive))
    cluster.django_settings = "tests.system.updates.settings"
    cluster.files.append("files.sqlite3")
    with cluster:
        cluster.start_and_migrate()
        cluster.raftctl("n1", "history", "--all")  # Waits for the first base backups.
        yield python


@pytest.mark.parametrize(
    "case",
    [
        "a_write_just_before_the_commit_is_kept",
        "a_write_that_the_commit_cannot_see_is_reported",
        "an_interrupted_undo_can_be_repeated",
        "an_interrupted_undo_reports_the_writes_that_it_has_replaced",
        "two_updates_are_undone_from_the_last_to_the_first",
        "the_advice_works_in_development",
        "a_trigger_does_not_count_twice",
        "unusual_names_and_values_return_exactly",
        "a_conflict_changes_nothing_unless_it_is_skipped",
        "an_archive_that_is_behind_stops_the_undo",
        "a_failure_of_the_last_check_does_not_hide_the_restore",
        "a_replaced_file_returns_with_its_name",
        "a_reused_file_name_stops_the_undo",
    ],
)
def test_case(python, case):
    python(f"cases.{case}()")


@pytest.mark.sampled(every=10)
@pytest.mark.parametrize("first_seed", range(0, 60, 6))
def test_random_later_writes_give_the_results_of_the_oracle(python, first_seed):
    python(f"oracle.check(range({first_seed}, {first_seed + 6}))")


@pytest.mark.slow
def test_a_large_update_is_undone_in_bounded_memory(python, record_property):
    growth_mib = {}
    for count in (20_000, 100_000):
        command = python(f"cases.prepare_many_rows({count})")
        figures = json.loads(python(f"cases.undo_many_rows({count}, {command!r})"))
        record_property(f"{count} rows", figures)
        growth_mib[count] = figures["peak_mib"] - figures["start_mib"]
    assert growth_mib[100_000] < growth_mib[20_000] + 40
