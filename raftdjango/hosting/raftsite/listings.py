"""`raftdjango history` and `raftdjango backups`, which one machine answers for the whole site."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps

from raftdjango.hosting.raftsite.relay import run_raftctl

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.raftsite.relay import Result
    from raftdjango.hosting.raftsite.session import Session
    from raftdjango.ops.dialog import Dialog


def show_history(session: Session, dialog: Dialog, options: list[str]) -> None:
    """List the site's changes. `options` are options of `raftctl history`."""
    machine = session.choose(session.machines())
    session.console.show_verbatim(model._meta.label for model in apps.get_models())
    result = run_raftctl(session, machine, ["history", "--overview", *options], dialog)
    _finish(session.console, dialog, result)


def show_backups(session: Session, dialog: Dialog, options: list[str]) -> None:
    """List the site's backups and restore points. `options` are options of `raftctl backups`."""
    machine = session.choose(session.machines())
    result = run_raftctl(session, machine, ["backups", "--overview", *options], dialog)
    _finish(session.console, dialog, result)


def _finish(console: Console, dialog: Dialog, result: Result) -> None:
    if result.report is not None:
        dialog.report(_redact(console, result.report))
    result.check()


def _redact(console: Console, value: Any) -> Any:
    match value:
        case str():
            return console.redact(value)
        case list():
            return [_redact(console, item) for item in value]
        case dict():
            return {key: _redact(console, item) for key, item in value.items()}
    return value
