"""The web server that the generated systemd units run behind the proxy.

* `command`: chooses the server and builds its command line.
* `wsgi_server`: starts gunicorn with as many workers as fit the machine.
* `preloading`: makes each worker load a project that starts threads.
* `quick_exit`: shortens the exit of gunicorn's processes.
* `visitors`: determines a visitor's address and scheme, and whether the visitor has left.
* `downloads`: measures a streamed download, so that its visitor notices an interruption.
* `gunicorn_worker`: accepts connections for a WSGI project, and replaces a process that hangs.
* `threads`: gives each of the other connections a thread.
* `wsgi`: receives a request completely before it calls the project's WSGI application.
* `asgi_server`: starts and supervises the processes of an ASGI project.
* `uvicorn_worker`: accepts connections in one of those processes.
* `asgi_gate`: makes Django's ASGI handler wait for admission.

Both servers leave it to `middleware/admission/` to decide when a view starts.

Installed units name `wsgi_server`, `asgi_server` and `gunicorn_worker`, and an upgrade by hand
keeps those units. These modules must therefore never move.
"""
