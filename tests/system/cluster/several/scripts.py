"""Scripts that use several databases."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from django.core.management import call_command
from django.db import connections, transaction
from django.test import Client

from raftdjango.transaction import transaction_mode
from tests.support.waiting import wait_until
from tests.system.cluster.several import views
from tests.system.cluster.several.models import Entry, Order, Visit


def migrate_aliases(*aliases: str) -> None:
    for alias in aliases:
        call_command("migrate", database=alias, run_syncdb=True, verbosity=0)


def request(method: str, path: str, token: str = "", **query: Any) -> dict[str, Any]:
    """Make a local request. Return the response, any error, and the views and hooks that ran."""
    views.hooks.clear()
    views.runs.clear()
    client = Client(raise_request_exception=False)
    headers = {"Raft-Position": token} if token else {}
    response = getattr(client, method)(path, headers=headers, query_params=query)
    error = getattr(response, "exc_info", None) or client.exc_info
    return {
        "status": response.status_code,
        "content": response.content.decode(),
        "token": response.headers.get("Raft-Position", ""),
        "error": [cls.__name__ for cls in type(error[1]).__mro__] if error else [],
        "notes": " ".join(getattr(error[1], "__notes__", [])) if error else "",
        "runs": len(views.runs),
        "hooks": list(views.hooks),
    }


def requests(paths: list[str]) -> list[int]:
    return [request("put", path)["status"] for path in paths]


def found(name: str) -> dict[str, list[int]]:
    """Return the `changes` of the rows with this name, and the number of visits.

    The changes are reported for each replicated database.
    """
    models = {"default": Order, "ledger": Entry}
    changes = {
        alias: list(model.objects.filter(name=name).values_list("changes", flat=True))
        for alias, model in models.items()
    }
    return {**changes, "plain": [Visit.objects.filter(name=name).count()]}


def tables() -> dict[str, list[str]]:
    """Return the app's tables, keyed by database alias."""
    return {
        alias: sorted(
            name
            for name in connections[alias].introspection.table_names()
            if name.startswith("several_")
        )
        for alias in connections
    }


def change(model: str, name: str) -> None:
    (Order if model == "Order" else Entry).objects.filter(name=name).update(changes=100)


def nested(name: str) -> list[str]:
    """Nest transactions of two databases. Commit the inner one, and roll back the outer one."""
    done: list[str] = []
    try:
        with transaction.atomic():
            Order.objects.create(name=name)
            transaction.on_commit(lambda: done.append("default"))
            with transaction.atomic(using="ledger"):
                Entry.objects.create(name=name)
                transaction.on_commit(lambda: done.append("ledger"), using="ledger")
                try:
                    with transaction.atomic(using="ledger"):
                        Entry.objects.create(name=f"{name} undone")
                        raise ValueError
                except ValueError:
                    pass
            done.append("inner one ended")
            raise ValueError
    except ValueError:
        done.append("outer one undone")
    return done


def lock_both(name: str, aliases: list[str], mine: str, theirs: str) -> None:
    """Write to one database, wait for another process's first write, then write to the second."""
    first, second = ({"default": Order, "ledger": Entry}[alias] for alias in aliases)
    with (
        transaction_mode("IMMEDIATE", using="default", timeout=600),
        transaction_mode("IMMEDIATE", using="ledger", timeout=600),
        transaction.atomic(using=aliases[0]),
    ):
        first.objects.create(name=name)
        Path(mine).touch()
        wait_until(Path(theirs).exists, "the test to let it go on")
        with transaction.atomic(using=aliases[1]):
            second.objects.create(name=name)
