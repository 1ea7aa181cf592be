"""`loaddata` rejects oversized fixtures early, but never a fixture that fits."""

import gzip
import io
import json

import pytest
from django.core.management import call_command
from django.core.serializers.base import DeserializationError, DeserializedObject

from raftdjango.exceptions import TransactionTooLarge
from raftdjango.testing.cluster import InProcessClient
from tests.support.backend.blind_support import committed
from tests.support.backend.models import Account

pytestmark = committed

LIMIT = 16_000


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch):
    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", LIMIT)


def accounts(keys):
    """Return a fixture with about 1,000 bytes for each key."""
    filler = "".join(map(str, range(370)))
    return json.dumps(
        [
            {"model": "backend.account", "pk": key, "fields": {"name": f"{key}{filler}"}}
            for key in keys
        ]
    )


@pytest.fixture
def load(tmp_path):
    def load(text, name="rows.json", **options):
        content = gzip.compress(text.encode()) if name.endswith(".gz") else text.encode()
        (tmp_path / name).write_bytes(content)
        call_command("loaddata", tmp_path / name, verbosity=0, **options)

    return load


@pytest.mark.parametrize("name", ["rows.json", "rows.json.gz"])
def test_an_oversized_fixture_fails_before_any_object_is_saved(load, monkeypatch, name):
    monkeypatch.delattr(DeserializedObject, "save")
    with pytest.raises(TransactionTooLarge, match="raftdjango convert"):
        load(accounts(range(1, 18)), name)


def test_a_late_failure_gives_the_same_advice(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO(accounts(range(1, 18))))
    with pytest.raises(TransactionTooLarge, match="raftdjango convert"):
        call_command("loaddata", "-", format="json")


def test_large_files_are_loaded_if_their_changes_fit(load):
    load(accounts(range(1, 21)), exclude=["backend.Account"])
    load(accounts(range(1, 11)) + " " * LIMIT)
    load(accounts(range(1, 21)))
    assert Account.objects.count() == 20


def test_repeated_objects_count_once(load):
    load(accounts([1] * 20))
    assert Account.objects.count() == 1


def test_django_reports_a_large_invalid_fixture(load):
    with pytest.raises(DeserializationError, match="Problem installing fixture"):
        load("x" * 2 * LIMIT)
