"""What a command line of `restore` means. The project has the databases "default" and "other"."""

import shlex

import pytest

from raftdjango.cli.commands import restore
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.restore.request import RestoreRequest
from tests.raftdjango.cli.script import parse

SITE = "site"
BOTH = "both meanings"


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "backup").mkdir()
    for name in ("file", "2026-01-01", "backup/default.sqlite3"):
        (tmp_path / name).touch()


def request_of(line, *, is_raftctl=False):
    options = parse("restore", *shlex.split(line))
    options.is_raftctl = is_raftctl
    return restore.parse_request(options)


def scope_of(line, *, is_raftctl):
    try:
        request = request_of(line, is_raftctl=is_raftctl)
    except UsageError as error:
        return BOTH if "Nothing was changed, because" in str(error) else str(error)
    assert RestoreRequest.from_json(request.to_json()) == request
    return SITE if request.all_databases else request.alias


@pytest.mark.parametrize(
    ("line", "as_raftdjango", "as_raftctl"),
    [
        ("latest", SITE, SITE),
        ("10 minutes ago", SITE, SITE),
        ("26", SITE, SITE),
        ("--undo other:7", SITE, SITE),
        ("--all --as-of latest", SITE, SITE),
        ("--all --as-of 26 --database other", SITE, SITE),
        ("backup --all", SITE, SITE),
        ("on-the-first-machine --all", SITE, SITE),
        ("--all --run latest", SITE, SITE),
        ("file", "default", "default"),
        ("./2026-01-01", "default", "default"),
        ("name --storage bucket", "default", "default"),
        ("backup --run latest", "default", "default"),
        ("file --database other", "other", "other"),
        ("--as-of 26 --database other", "other", "other"),
        ("latest --database other", "other", "other"),
        ("--run latest --database other", "other", "other"),
        ("26 --database other --missing-rows a", "other", "other"),
        ("--run latest", SITE, BOTH),
        ("--as-of latest", BOTH, BOTH),
        ("26 --database other", BOTH, BOTH),
        ("2026-01-01", BOTH, BOTH),
        ("2026-01-02", SITE, BOTH),
        ("yesterday", SITE, BOTH),
    ],
)
def test_one_database_never_widens_to_the_site(line, as_raftdjango, as_raftctl):
    assert scope_of(line, is_raftctl=False) == as_raftdjango
    assert scope_of(line, is_raftctl=True) == as_raftctl


@pytest.mark.parametrize("line", ["--as-of latest", "--run latest"])
def test_a_site_with_one_database_needs_no_choice(monkeypatch, line):
    monkeypatch.setattr(restore, "backed_up_aliases", lambda: ["default"])
    assert scope_of(line, is_raftctl=False) == SITE
    assert scope_of(line, is_raftctl=True) == "default"


def test_the_error_names_both_meanings():
    with pytest.raises(UsageError, match=r"add --database default\. .*other\), add --all\."):
        request_of("--as-of latest")
    with pytest.raises(UsageError, match=r"write --as-of 26 instead of 26\. .* and add --all\."):
        request_of("26 --database other")


def test_a_mistyped_time_is_not_taken_for_a_file():
    with pytest.raises(OperationAborted, match=r"(?s)not a recognized time.*no file"):
        request_of("10 minuts ago")


def test_yes_decides_neither_about_tasks_nor_about_the_cache():
    assert request_of("latest --yes", is_raftctl=True).holds_tasks is None
    assert request_of("latest --run-tasks").holds_tasks is False
    assert request_of("latest --yes --missing-rows a").empties_cache is None
    assert request_of("latest --keep-cache --missing-rows a").empties_cache is False


def test_a_machine_rejects_an_option_that_it_does_not_know():
    with pytest.raises(UsageError, match="another version"):
        RestoreRequest.from_json('{"source": {}, "only_tenant": 7}')


@pytest.mark.parametrize(
    "line",
    [
        "",
        "'' --yes",
        "--missing-rows shop.Order 14:02",
        "latest --run latest",
        "latest --all",
        "backup",
        "14:02 --as-of latest",
        "--as-of 14:02 --as-of latest",
        "--run 2026-12-26 --run latest",
        "--run=",
        "'' --all --run latest",
        "latest --archive=",
        "--all --run latest --storage=",
        "--undo default:1 --undo files:2",
        "26 --database default --database other",
        "26 --database=",
        "26 --archive a --archive b",
        "26 --missing-rows shop.Order --missing-rows shop.Line",
        "--all --as-of latest --database other",
        "--all --as-of latest --missing-rows shop.Order",
        "latest --hold-tasks --run-tasks",
        "file --missing-rows shop.Order --hold-tasks",
        "file --exclude other",
        "latest --skip-conflicts",
        "latest --keep-cache",
        "latest --dry-run --env KEY",
        "--undo default:1 --exclude files",
        "latest --dismiss aa-1",
        "--dismiss aa-1 --missing-rows shop.Order",
        "--dismiss=",
    ],
)
def test_contradictory_options_are_rejected(line):
    with pytest.raises(UsageError):
        request_of(line)


@pytest.mark.parametrize(
    "options",
    [
        "--deleted-by 27 --missing-rows shop.Order",
        "--missing-rows shop.Order --deleted-by=",
        "--updated-by 27 --columns shop.Order.total",
        "--columns shop.Order.total",
        "--include-rewritten",
    ],
)
def test_a_removed_option_never_widens_the_restore(options):
    with pytest.raises(UsageError, match=r"removed. Use 'raftdjango undo' instead.*changelog"):
        request_of(f"26 {options}")
