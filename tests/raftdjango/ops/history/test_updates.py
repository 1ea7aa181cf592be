"""Which updates `history` shows as one change, and which values its command would restore.

The tests in `tests/system/updates` run the commands on a node.
"""

import re
import shlex
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from django.core.management import CommandError

from raftdjango.entries import BlindUpdate, MigrationLock, Table, Update, row_digest
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.backups.replay import replay_to
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history import series
from raftdjango.ops.history.overwriting import OverwrittenValues
from raftdjango.ops.history.reverting import IndexRange
from raftdjango.ops.missing_rows import links
from raftdjango.ops.missing_rows.values import ValuePlan
from raftdjango.ops.timelines import local_cluster
from tests.raftdjango.applier.replica import sql
from tests.raftdjango.cli.script import parse
from tests.raftdjango.ops.commands import history, history_text, raftctl

pytestmark = pytest.mark.extended

ITEM = Table("item", ("id", "price", "name", "stock"), (0,))
ALL = {1: (1,), 2: (2,), 3: (3,)}


class Site:
    def __init__(self, shop):
        self.shop = shop
        self.run(
            "CREATE TABLE item (id integer PRIMARY KEY, price, name text, stock)",
            "CREATE TABLE django_migrations (id integer PRIMARY KEY, app, name, applied)",
        )
        self.run(*(f"INSERT INTO item VALUES ({key}, {key}, 'a', 0)" for key in ALL))

    def run(self, *operations, **options):
        """Commit one transaction, a tenth of a second after the previous one."""
        self.shop.idle(-0.9)
        return self.shop.write(
            *(sql(o) if isinstance(o, str) else o for o in operations), **options
        )

    def migrate(self, *statements):
        self.shop.apply(MigrationLock(b"holder", 60_000))
        record = (
            f"INSERT INTO django_migrations VALUES (NULL, 'shop', '{self.shop.last.index}', '')"
        )
        return self.run(*statements, record, fence=b"holder")

    def commands(self):
        """Return the change and the columns of each command that undoes an update."""
        self.shop.flush()
        lines = [change["undo_update"] for change in history("--limit=99")["changes"]]
        return [line.split("--updated-by ")[1].replace(" --columns", "") for line in lines if line]

    def plan(self, command, *, trusts_migrations=False):
        """Return the values that a command would restore, by primary key."""
        change, *columns = shlex.split(command)
        indexes = IndexRange.parse(change)
        self.shop.flush()
        timeline = self.shop.timeline
        timeline.refresh()
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "now")
            replay_to(timeline, indexes.first - 1, path)
            with closing(OverwrittenValues("default", timeline, indexes, columns, path)) as values:
                last = self.shop.last.index
                values.advance(last, no_progress, trusts_migrations=trusts_migrations)
                plan = ValuePlan(values.copy, values.tables, includes_rewritten=False)
                self.omissions = list(plan.omissions())
                steps = [*plan.independent_steps(), *plan.blocked_steps()]
                return {step.row.key[0]: step.values for step in steps}

    def zero_the_prices(self):
        return f"{self.run('UPDATE item SET price = 0')} item.price"


@pytest.fixture
def site(shop, monkeypatch):
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: None)  # No raftnode runs.
    return Site(shop)


def save(key, assignment):
    return f"UPDATE item SET {assignment} WHERE id = {key}"


def test_a_loop_is_one_change_that_omits_the_other_work_of_its_process(site):
    renaming = site.run(save(3, "name = 'b'"))
    first = site.run(save(1, "price = 0"))
    visitor = site.run(save(3, "price = 7"), request=1)
    stock = site.run(save(1, "stock = 1"))
    site.run(save(2, "price = 0"))
    last = site.run(save(3, "price = 0"))
    bulk = site.run("UPDATE item SET price = 9 WHERE id < 3", request=2)
    second_bulk = site.run("UPDATE item SET price = 8 WHERE id > 1", request=2)

    assert site.commands() == [
        f"{renaming} item.name",
        f"{first}-{last} item.price",
        f"{visitor} item.price",
        f"{stock} item.stock",
        f"{bulk} item.price",
        f"{second_bulk} item.price",
    ]


def test_a_loop_returns_to_the_values_that_others_wrote_while_it_ran(site):
    site.run(save(1, "price = 0"))
    site.run(save(2, "price = 0, stock = 1"))
    site.run(save(3, "price = 7"), save(2, "price = 6"), machine="n2")
    site.run(save(3, "price = 0"))
    site.run(save(2, "price = 0"))
    assert site.plan(site.commands()[0]) == {1: (1,), 2: (6, 0), 3: (7,)}


def test_an_update_of_one_row_is_not_merged_with_a_bulk_update_or_a_repetition(site):
    indexes = [
        site.run(save(2, "price = 5")),
        site.run(save(2, "price = 6")),
        site.run("UPDATE item SET price = 0"),
        site.run(save(3, "price = 5")),
    ]
    assert site.commands() == [f"{index} item.price" for index in indexes]


def test_a_loop_never_grows_to_include_a_change_that_is_listed_separately(site):
    first = site.run(save(1, "price = 0"))
    delivery = site.run("UPDATE item SET stock = stock + 10")
    last = site.run(save(2, "price = 0, stock = 0"))
    assert site.plan(site.commands()[0]) == {1: (1,)}
    assert site.commands() == [
        f"{first} item.price",
        f"{delivery} item.stock",
        f"{last} item.price item.stock",
    ]


def retag(site, key, **options):
    """Do what `save()` and `tags.clear()` do inside `atomic()`."""
    return site.run(save(key, "price = 0"), f"DELETE FROM tag WHERE id = {key}", **options)


@pytest.fixture
def tagged_site(site):
    site.run("CREATE TABLE tag (id integer PRIMARY KEY)")
    site.run("INSERT INTO tag VALUES (1), (2), (3)")
    return site


def test_the_updates_of_a_loop_that_also_deletes_can_be_undone(tagged_site):
    first, _, last = (retag(tagged_site, key) for key in ALL)
    assert tagged_site.commands() == [f"{first}-{last} item.price"]
    assert tagged_site.plan(*tagged_site.commands()) == ALL
    output = history_text("--since", "2025-06-02")
    assert f"has made to these columns from index {first} to {last}" in output


def test_the_updates_of_merged_requests_are_undone_one_at_a_time(tagged_site, monkeypatch):
    monkeypatch.setattr(series, "LOOP_REQUESTS_MIN", 3)
    _, second, _ = (retag(tagged_site, key, request=key) for key in ALL)
    assert not tagged_site.commands()
    output = history_text("--since", "2025-06-02")
    assert "requests have also updated item.price" in output
    (change,) = history(f"--since={second}", f"--until={second}")["changes"]
    assert tagged_site.plan(change["undo_update"].split()[-3] + " item.price") == {2: (2,)}


def test_a_value_that_was_never_committed_is_not_restored(site):
    placeholder = "INSERT INTO item VALUES (4, -1, 'a', 0)"
    site.run(placeholder, "UPDATE item SET price = 9")
    assert site.plan(*site.commands()) == ALL
    assert site.omissions == [
        "item 4: price belongs to a row that the same transaction inserted. Before the update, it "
        "was -1."
    ]


def test_a_loop_restores_a_row_that_an_earlier_transaction_has_inserted(site):
    site.run(save(1, "price = 0"))
    site.run("INSERT INTO item VALUES (4, 4, 'a', 0)")
    site.run(save(4, "price = 0"))
    assert site.plan(*site.commands()) == {1: (1,), 4: (4,)}


def test_many_batches_are_a_loop(site, monkeypatch):
    monkeypatch.setattr(series, "LOOP_REQUESTS_MIN", 2)
    first = site.run("UPDATE item SET price = price + 1 WHERE id < 3")
    last = site.run("UPDATE item SET price = price + 1 WHERE id > 1")
    assert site.commands() == [f"{first}-{last} item.price"]
    assert site.plan(site.commands()[0]) == ALL


def test_a_deletion_gets_a_second_command_only_for_its_other_updates(site):
    site.run("CREATE TABLE tag (id integer PRIMARY KEY, item REFERENCES item ON DELETE SET NULL)")
    site.run("INSERT INTO tag VALUES (1, 1), (2, 2)")
    site.run("DELETE FROM item WHERE id = 1", request=1)
    both = site.run("DELETE FROM item WHERE id = 2", save(3, "stock = 1"), request=2)
    assert site.commands() == [f"{both} item.stock"]
    assert "To undo the update: " in history_text("--since", "2025-06-02")


def test_the_first_day_begins_with_the_mistake(site):
    for number in range(15):
        site.migrate(f"CREATE TABLE t{number} (id integer PRIMARY KEY, last_login)")
    site.run("INSERT INTO t0 VALUES (1, 0)")
    site.run(save(1, "name = 'b'"), request=1)
    deletion = site.run("DELETE FROM item WHERE id > 1", request=2)
    site.run(save(1, "stock = 1"), request=3)
    site.run("UPDATE t0 SET last_login = 1", request=4)
    site.shop.flush()

    output = history_text("--since", "2025-06-02", "--database=default")
    assert re.findall(r"^default +(\d+)", output, re.MULTILINE)[0] == str(deletion)
    assert re.search(r"16 tables created, altered or filled +migration, 15 transactions", output)
    assert "t14" not in output
    assert "last_login" not in output


@pytest.mark.parametrize(
    ("later_write", "is_kept"),
    [
        (BlindUpdate(ITEM, ((2,),), ((1, 0), (2, "b"), (3, 0))), False),
        (BlindUpdate(ITEM, ((2,),), ((3, 0),)), False),
        (BlindUpdate(ITEM, ((2,),), ((1, 0), (2, "a"), (3, 0))), True),
        (BlindUpdate(ITEM, ((2,),), ((1, 0), (2, "b"))), True),
        (Update(ITEM, (2,), row_digest((2, 0, "a", 0)), ()), True),
        (save(2, "id = 2"), True),
        (save(2, "price = 0.0"), True),
        ("REPLACE INTO item VALUES (2, 0, 'a', 0)", True),
        (save(2, "id = 9"), True),
    ],
    ids=[
        "save() of another column",
        "another column's current value",
        "save() without a change",
        "the same value and another column",
        "the same value in a transaction",
        "the same value in a table with triggers",
        "an equal value of another type",
        "a replaced row",
        "another key",
    ],
)
def test_which_later_writes_keep_a_value(site, later_write, is_kept):
    command = site.zero_the_prices()
    site.run(later_write)
    assert site.plan(command) == {key: ALL[key] for key in ALL if key != 2 or not is_kept}
    assert len(site.omissions) == is_kept


def test_a_rejected_write_touches_nothing(site):
    site.run("CREATE UNIQUE INDEX unique_price ON item (price)")
    command = f"{site.run('UPDATE item SET price = -price')} item.price"
    site.run(BlindUpdate(ITEM, ((1,),), ((1, -2),)))
    site.run(save(3, "stock = 1"))
    assert site.plan(command) == ALL


def test_a_key_that_another_row_has_taken_is_not_mistaken_for_the_row(site):
    command = site.zero_the_prices()
    site.run("UPDATE OR REPLACE item SET id = 2 WHERE id = 1")
    assert site.plan(command) == {3: (3,)}


def test_a_referenced_value_returns_only_together_with_its_references(site):
    site.run(
        "CREATE TABLE city (id integer PRIMARY KEY, code UNIQUE)",
        "CREATE TABLE shop (id integer PRIMARY KEY, city REFERENCES city (code) ON UPDATE CASCADE)",
        "INSERT INTO city VALUES (1, 'a'), (2, 'b')",
        "INSERT INTO shop VALUES (11, 'a'), (12, 'b')",
    )
    site.run("UPDATE city SET code = upper(code)")
    site.run("INSERT INTO shop VALUES (13, 'B')")
    assert site.plan(*site.commands()) == {1: ("a",), 11: ("a",)}
    assert "A row in shop refers to the current value" in site.omissions[0]


@pytest.mark.parametrize(("has_cities", "restored"), [(False, {11: (7,)}), (True, {})])
def test_a_foreign_key_to_another_database_returns(site, monkeypatch, has_cities, restored):
    """Without `allow_migrate()`, this database has an empty table for the other one's model."""
    kind = links.LinkKind.DEPENDENT
    link = links.Link("shop", ("city",), "city", ("id",), kind, ("{}",), is_enforced=False)
    monkeypatch.setattr(links, "_model_links", lambda: [link])
    site.run(
        "CREATE TABLE city (id integer PRIMARY KEY)",
        "CREATE TABLE shop (id integer PRIMARY KEY, city)",
        "INSERT INTO shop VALUES (11, 7)",
    )
    if has_cities:
        site.run("INSERT INTO city VALUES (8)")
    index = site.run("UPDATE shop SET city = 8")
    assert site.plan(f"{index} shop.city") == restored


def test_a_later_migration_must_be_trusted(site):
    command = site.zero_the_prices()
    site.migrate("ALTER TABLE item DROP COLUMN stock", "UPDATE item SET name = 'b'")
    site.run(save(1, "price = 5"))
    site.run(save(1, "price = 0"))
    with pytest.raises(OperationAborted, match=r"shop\.\d+.*item.price, add --trust-migrations"):
        site.plan(command)
    assert site.plan(command, trusts_migrations=True) == {2: (2,), 3: (3,)}


@pytest.mark.parametrize(
    "migration",
    [
        "UPDATE item SET price = price * 100",
        "UPDATE item SET id = id + 100",
        "ALTER TABLE item RENAME COLUMN price TO cost",
        "DROP TABLE item",
    ],
)
def test_a_migration_that_changes_the_column_ends_the_undo(site, migration):
    command = site.zero_the_prices()
    site.run("INSERT INTO item VALUES (4, 4, 'a', 0)")
    site.migrate(migration)
    with pytest.raises(OperationAborted, match=r"rewritten item\.price.*backup FILE --as-of"):
        site.plan(command, trusts_migrations=True)


def test_a_gap_in_the_archive_ends_the_undo(site):
    command = site.zero_the_prices()
    site.shop.flush()
    site.run(save(1, "price = 0"))
    (segment,) = site.shop.flush()
    site.shop.base()
    site.run(save(2, "stock = 1"))
    (site.shop.directory / segment.name).unlink()
    with pytest.raises(OperationAborted, match=r"later writes are unknown.*backup FILE --as-of"):
        site.plan(command)


@pytest.mark.parametrize("action", ["ABORT", "ROLLBACK"])
def test_a_trigger_can_reject_an_earlier_value(site, action):
    command = site.zero_the_prices()
    site.run(
        "CREATE TRIGGER cheap BEFORE UPDATE ON item WHEN NEW.price = 3"
        f" BEGIN SELECT RAISE({action}, 'too expensive'); END"
    )
    if action == "ROLLBACK":
        with pytest.raises(OperationAborted, match=r"too expensive.*use RAISE\(ABORT\)"):
            site.plan(command)
    else:
        assert site.plan(command) == {1: (1,), 2: (2,)}
        assert "has a conflict: too expensive" in site.omissions[0]


def test_a_restore_ends_the_undo(site):
    command = site.zero_the_prices()
    site.shop.restore("CREATE TABLE item (id integer PRIMARY KEY, price)")
    assert not site.commands()
    with pytest.raises(OperationAborted, match="the database was restored"):
        site.plan(command)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("{first} item.id", "not a column whose values can be restored"),
        ("{first} item", "not a column whose values can be restored"),
        ("{first} django_migrations.app", "not a column whose values can be restored"),
        ("{first} item.name", "did not alter item.name"),
        ("{first}-{last} item.price", "not a change that one process made"),
    ],
)
def test_a_mistyped_change_is_an_error(site, command, message):
    first = site.run("UPDATE item SET price = 0")
    last = site.run("UPDATE item SET price = 9", machine="n2")
    with pytest.raises(OperationAborted, match=message):
        site.plan(command.format(first=first, last=last))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--updated-by 2", "both required"),
        ("--updated-by=", "both required"),
        ("--columns a.b", "both required"),
        ("--include-rewritten", "requires --updated-by"),
        ("--updated-by 2 --columns a.b --missing-rows a", "cannot be combined"),
        ("--updated-by 2 --columns a.b --hold-tasks", "cannot be combined"),
    ],
)
def test_an_incomplete_command_never_restores_the_whole_database(arguments, message):
    with pytest.raises(CommandError, match=message):
        raftctl("restore", "--as-of=1", *arguments.split())
    with pytest.raises(UsageError, match=message):
        parse("restore", "1", *arguments.split())
