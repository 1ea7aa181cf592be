"""The code that runs in `init`'s child processes, with the project's settings.

* `__main__.py` prepares the process as `manage.py` would, and calls one function.
* `loading.py` imports a settings module, optionally with edits that have not been written yet.
* `settings.py` describes a settings module, and `site.py` describes the apps and the database.
* `steps.py` contains the steps that change data.
"""
