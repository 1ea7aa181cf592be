"""The system check for options that are left over from another broker."""

from __future__ import annotations

import pytest
from celery import Celery
from kombu import Queue

from raftdjango.celery.checks import check_broker_options


@pytest.mark.parametrize(
    ("setting", "value", "number", "name"),
    [
        ("broker_transport_options", {"priority_steps": [0, 9]}, "W083", "priority_steps"),
        ("broker_transport_options", {"queue_order_strategy": "priority"}, "W083", "opposite"),
        ("broker_transport_options", {"visibility_timeout": 9}, "W084", "visibility_timeout"),
        ("broker_transport_options", {"global_keyprefix": "a"}, "W084", "global_keyprefix"),
        ("broker_use_ssl", {"ssl_cert_reqs": 2}, "W084", "broker_use_ssl"),
        ("task_default_queue_type", "quorum", "W084", "task_default_queue_type"),
        ("task_queues", [Queue("a", message_ttl=9)], "W084", "message_ttl on queue 'a'"),
        ("task_queues", {"a": {"queue_arguments": {"x-max-length": 9}}}, "W084", "x-max-length"),
    ],
)
def test_check_reports_an_option_of_another_broker(
    app: Celery, setting, value, number, name
) -> None:
    before = app.conf[setting]
    app.conf[setting] = value
    (message,) = check_broker_options()
    assert message.id == f"raftdjango.{number}"
    assert name in message.msg
    assert message.is_serious() == (number == "W083" or setting == "task_queues")
    app.conf[setting] = before
    assert not check_broker_options()
    app.conf.update({setting: value, "broker_url": "memory://"})
    assert not check_broker_options()


def test_check_accepts_supported_options(app: Celery) -> None:
    app.conf.broker_transport_options = {"max_retries": 3}
    app.conf.task_queues = [Queue("a", queue_arguments={"x-max-priority": 9})]
    assert not check_broker_options()
