"""Decides when a web process starts a request's view, and which requests it rejects.

* `gate`: the queues in front of the views, and their limits. Start reading here.
* `estimate`: estimates how long a new write would wait, and tells overload from a stall.
* `slots`: notices when a running view has fallen asleep.
* `entering`: makes a thread or a coroutine wait at the gate.
* `rejections`: the response to a rejected request, and the report to the raftnode.

The servers in `web/` always use this package. Other servers use it through `OverloadMiddleware`.
gunicorn imports it before Django is set up.
"""
