"""The workloads, by name."""

from __future__ import annotations

from tests.system.workloads.kinds.append import Appends, DeferredAppends
from tests.system.workloads.kinds.bank import Bank
from tests.system.workloads.kinds.base import Workload
from tests.system.workloads.kinds.counter import Counters
from tests.system.workloads.kinds.keys import Keys
from tests.system.workloads.kinds.own_writes import OwnWrites
from tests.system.workloads.kinds.parents import Parents
from tests.system.workloads.kinds.register import Registers
from tests.system.workloads.kinds.sets import Sets
from tests.system.workloads.kinds.skew import DeferredSkew, LockedSkew, Skew
from tests.system.workloads.kinds.two_databases import TwoDatabases
from tests.system.workloads.kinds.unique import UniqueNames

WORKLOADS: dict[str, Workload] = {
    kind.name: kind()
    for kind in (
        Registers,
        Bank,
        Appends,
        DeferredAppends,
        Sets,
        Keys,
        UniqueNames,
        Parents,
        Skew,
        LockedSkew,
        DeferredSkew,
        Counters,
        OwnWrites,
        TwoDatabases,
    )
}
DEFAULT_WORKLOADS = tuple(name for name in WORKLOADS if name != TwoDatabases.name)
"""The workloads that use only the default database, and therefore work with every fault."""
