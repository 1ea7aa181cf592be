"""Turns writes into operations that the appliers execute, so that the worker does not have to.

Such a write is called blind, because the worker sends it without having read the rows. Wherever a
function of this package returns None, the worker executes the statement and sends its rows instead.
The parameters that these functions get are those that the driver would bind.
"""
