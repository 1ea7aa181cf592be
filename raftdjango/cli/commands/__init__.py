"""The commands. Each has one class, one parser and one set of defaults.

`raftdjango NAME`, `raftdjango NAME --local` and `manage.py raftctl NAME` all use that class. To add
a command, subclass `Command` (see `cli/command.py`) here, and list the class in `catalog.py`. The
catalog says where the command runs, and therefore which of these methods is called:

| `Runs`        | method                                                                      |
|---------------|-----------------------------------------------------------------------------|
| `ALONE`       | `run_alone(options)`, without a project                                     |
| `DEVELOPMENT` | `run_here(options, dialog)`, with the settings of `manage.py`               |
| `LOCAL`       | `run_here(options, dialog)`, on the node where the command is typed         |
| `NODE`        | `run_here()` on a node. The developer's computer calls `run_on_site()`      |
| `COMPUTER`    | `run_on_site(options, context)`, on the developer's computer, which has SSH |

By default, `run_on_site()` sends the command line to a machine as it was typed. Override it if the
computer has work of its own, such as a download, and call `context.send()` from there.

A command that works on the replicated databases subclasses `Operation` (see `cli/operation.py`),
and only implements `run()`. The admin's buttons run the same classes. `vacuum.py` is an example.

A path is on the computer where it is typed, and relative to the directory where it is typed.
Pass it through `local_path()`, and let `run_on_site()` transfer the file.

A module is normally imported after the project has been loaded, so it has ordinary imports. If the
catalog marks it as light, it is imported first, and must import Django's models only in functions.
Long output belongs in `cli/text/`, and work that other code needs too in `ops/` or `hosting/`.
"""
