"""Decides when a web process starts a request's view, and which requests it rejects.

* `gate`: starts the views, and limits the number of requests. Start reading here.
* `lanes`: the queue of one page's requests, and the decision to reject further ones.
* `estimate`: estimates how long a new write would wait, and tells overload from a stall.
* `pace`: spaces out the writes of a rush while the machine is short of CPU time.
* `slots`: notices when a running view has fallen asleep.
* `entering`: makes a thread or a coroutine wait at the gate.
* `rejections`: the response to a rejected request, and the report to the raftnode.

The servers in `web/` always use this package. Other servers use it through `OverloadMiddleware`.
gunicorn imports it before Django is set up.
"""
