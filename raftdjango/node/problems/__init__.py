"""Problems, from the moment they are detected until an operator sees them.

    kinds.py    the table of all kinds of problem; a new kind needs one row there
    record.py   `Problem`, the record that the status, the metrics and the admin page display
    active.py   `Problems`, through which the parts of a raftnode raise and clear problems

docs/architecture.md lists the steps under "How a problem is reported".
"""

from raftdjango.node.problems.active import Problems
from raftdjango.node.problems.kinds import CLONE, DIFFERING, Blocks, Kind, Severity
from raftdjango.node.problems.record import Problem, manual_entry, sentence

__all__ = [
    "CLONE",
    "DIFFERING",
    "Blocks",
    "Kind",
    "Problem",
    "Problems",
    "Severity",
    "manual_entry",
    "sentence",
]
