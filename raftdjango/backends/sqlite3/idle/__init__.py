"""Finds and reports the line of code at which a transaction waits while it holds the write lock.

sampler.py    measures the time that a lock holder spends at each line; the watchdog calls it
stacks.py     reads the stack of another thread or greenlet
lines.py      chooses the line of a stack that the developer should look at
interface.py  the attributes of a `LockHold` that these modules use
"""
