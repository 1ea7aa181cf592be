"""Defines, tracks and describes the problems that a node reports to the operator.

    kinds.py    `ProblemKind`, the enum that defines every kind of problem
    record.py   `Problem`, the record that the status, the metrics and the admin page display
    active.py   `Problems`, through which the components of a raftnode set and clear problems

Write a problem's detail as one or more complete sentences, for example "The disk is full." The same
rule applies to every reason why a node is not ready or a database is closed. A detail appears in
the status, in log messages and in errors, so it must make sense by itself. Never embed a detail in
another sentence: place it after that sentence with `with_reason` or `join_sentences`.

docs/internals/architecture.md lists the steps under "How a problem is reported".
"""

from raftdjango.node.problems.active import Problems
from raftdjango.node.problems.kinds import (
    CLONE_ADVICE,
    DIVERGED_KINDS,
    Blocks,
    ProblemKind,
    Severity,
)
from raftdjango.node.problems.record import Problem, manual_entry
from raftdjango.utils.wording import (
    describe_not_ready,
    join_sentences,
    sentence,
    with_reason,
)

__all__ = [
    "CLONE_ADVICE",
    "DIVERGED_KINDS",
    "Blocks",
    "Problem",
    "ProblemKind",
    "Problems",
    "Severity",
    "describe_not_ready",
    "join_sentences",
    "manual_entry",
    "sentence",
    "with_reason",
]
