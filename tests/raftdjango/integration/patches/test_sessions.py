"""A new session starts a cleanup that deletes expired sessions, and nothing else."""

from __future__ import annotations

import threading
from datetime import timedelta
from unittest import mock

from django.conf import settings
from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.backends.db import SessionStore
from django.contrib.sessions.models import Session
from django.db import models, transaction
from django.test import TransactionTestCase
from django.utils import timezone

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.integration.patches import sessions
from raftdjango.testing import runs
from tests.support.waiting import TIMEOUT_S


def add_sessions(name: str, count: int, **age: int) -> None:
    expiry = timezone.now() - timedelta(**age)
    Session.objects.bulk_create(Session(f"{name}-{n}", "", expiry) for n in range(count))


def count_sessions(name: str) -> int:
    return Session.objects.filter(pk__startswith=f"{name}-").count()


def log_in() -> None:
    """Create a session as a view would under `ATOMIC_REQUESTS`, and wait for any cleanup."""
    with transaction.atomic():
        SessionStore().create()
    for thread in threading.enumerate():
        if thread.name == "raftdjango-sessions":
            thread.join(TIMEOUT_S)


class TestCleanup(TransactionTestCase):
    def setUp(self) -> None:
        self.original_options = getattr(settings, "RAFTDJANGO", {})
        options = self.original_options | {"CLEAR_SESSIONS": True}
        self.enterContext(self.settings(RAFTDJANGO=options))
        self.atomic = mock.Mock(wraps=transaction.atomic)
        self.enterContext(
            mock.patch.multiple(
                sessions,
                runs=mock.Mock(has_started=lambda: False),
                transaction=mock.Mock(atomic=self.atomic),
                _due_at={},
                INTERVAL_S=3600,
                BATCH_ROWS=2,
                PAUSE_S=0,
            )
        )
        add_sessions("old", 5, days=1)

    def assert_nothing_is_deleted(self) -> None:
        log_in()
        assert count_sessions("old") == 5

    def test_expired_sessions_are_deleted_in_batches(self) -> None:
        add_sessions("live", 1, minutes=-1)
        add_sessions("recent", 1, minutes=1)
        log_in()
        assert list(map(count_sessions, ["old", "live", "recent"])) == [0, 1, 1]
        assert self.atomic.call_count == 3

    def test_cached_db_engine_is_cleaned_up_too(self) -> None:
        with self.settings(SESSION_ENGINE=cached_db.__name__):
            log_in()
        assert count_sessions("old") == 0

    def test_next_cleanup_waits_for_the_interval(self) -> None:
        log_in()
        add_sessions("old", 5, days=1)
        self.assert_nothing_is_deleted()

    def test_session_that_is_extended_during_the_cleanup_is_kept(self) -> None:
        def extend(using: str) -> object:
            Session.objects.update(expire_date=timezone.now() + timedelta(days=1))
            return mock.DEFAULT

        self.atomic.side_effect = extend
        self.assert_nothing_is_deleted()

    def test_outage_is_only_logged(self) -> None:
        self.atomic.side_effect = ClusterUnavailable("There is no leader.")
        with self.assertLogs("raftdjango.requests", "WARNING"):
            self.assert_nothing_is_deleted()

    def test_site_that_has_not_asked_for_the_cleanup_keeps_its_sessions(self) -> None:
        with self.settings(RAFTDJANGO=self.original_options):
            self.assert_nothing_is_deleted()

    def test_engine_with_its_own_rules_is_left_alone(self) -> None:
        with (
            self.settings(SESSION_ENGINE=cached_db.__name__),
            mock.patch.object(cached_db.SessionStore, "clear_expired"),
        ):
            self.assert_nothing_is_deleted()

    def test_sessions_are_kept_if_a_model_refers_to_them(self) -> None:
        cart = models.ForeignKey(Session, models.CASCADE).remote_field
        with mock.patch.object(Session._meta, "get_fields", return_value=[cart]):
            self.assert_nothing_is_deleted()
        self.atomic.assert_not_called()

    def test_no_cleanup_starts_in_a_test_run(self) -> None:
        with mock.patch.object(sessions, "runs", runs):
            self.assert_nothing_is_deleted()
