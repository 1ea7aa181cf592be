"""The Celery tests to run, and the tests whose outcomes may differ from those with Redis."""

from __future__ import annotations

DATABASES = ("default", "second", "third")
"""One queue database for each group of tests.

The groups run in parallel, because the tests spend most of their time waiting.
"""
PART_VARIABLE = "CELERY_SUITE_PART"

ALL = ("test_canvas.py", "test_tasks.py", "test_group_chains.py")

BRIEF = (
    "test_canvas.py::test_chain::test_simple_chain",
    "test_canvas.py::test_chain::test_complex_chain",
    "test_canvas.py::test_chain::test_chain_on_error",
    "test_canvas.py::test_chain::test_second_order_replace",
    "test_canvas.py::test_group::test_nested_group",
    "test_canvas.py::test_chord::test_group_chain",
    "test_canvas.py::test_chord::test_nested_group_chain",
    "test_canvas.py::test_chord::test_priority",
    "test_canvas.py::test_chord::test_error_propagates_to_chord_from_simple",
    "test_tasks.py::test_tasks::test_basic_task",
    "test_tasks.py::test_tasks::test_properties",
    "test_tasks.py::test_tasks::test_reject_with_requeue_redelivers_and_succeeds",
    "test_tasks.py::test_tasks::test_reject_without_requeue_stores_failure",
    "test_tasks.py::test_tasks::test_task_retried_headers",
    "test_tasks.py::test_tasks::test_task_retried_priority",
)
"""The subset for CI. These tests wait for results, and make no assertions about timing."""

_LOG = "It gives the worker's log 10 ms to arrive, and so fails at random with either broker."
DIFFERENCES = {
    "test_tasks.py::test_trace_log_arguments::test_task_success": _LOG,
    "test_tasks.py::test_trace_log_arguments::test_task_failed": _LOG,
    "test_canvas.py::test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": (
        "It is for RabbitMQ, and skips itself only if the broker's URL begins with 'redis'. It "
        "puts a Signal object into the properties of a message, which JSON cannot carry."
    ),
}
