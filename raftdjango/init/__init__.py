"""`raftdjango init`: sets up an existing Django project.

The command builds a plan without changing anything, shows the plan, and then executes it. It never
imports the project. Instead, child processes load the settings, both as they are and as they would
be after the edits.

* `command.py` defines the options and runs the steps. `dialog.py` asks the questions.
* `project.py` finds the project and starts the child processes, whose code is in `child/`.
* `manage_py.py` runs `manage.py` up to the point where it would run a command.
* `info.py` defines what the child processes report, and `errors.py` defines the exception.
* `survey.py` inspects the project, and `modules.py` finds its other settings modules.
* `switches.py` explains how to replace a module that chooses between environments.
* `engine.py` replaces an engine that extends Django's SQLite backend.
* `features.py` and `production.py` choose the arguments of the two calls.
* `settings_edits.py` decides which modules get the calls, and verifies the result.
* `text.py` formats the calls and appends them to a file's contents.
* `requirements/`, `gitignore.py` and `docker.py` edit the project's other files.
* `dockerignore.py` translates Git's ignore rules for an image.
* `image.py` writes the Dockerfile and the Compose file of a site that runs in containers.
* `own_dockerfile.py` finds the steps of the project's own Dockerfile that need an edit.
* `local_data.py` lists what those files must exclude, and `repository.py` queries Git.
* `clone.py` checks that the result works without the files that Git ignores.
* `database.py` decides how the database is imported. `open_files.py` finds programs that use it.
* `plan.py` collects all decisions, and `execution.py` carries them out.
* `progress.py` records what a later run needs in order to complete an interrupted run.
"""
