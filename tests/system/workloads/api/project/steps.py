"""Work on one row, which any kind of reader can perform. It knows nothing about replication.

A step is a dictionary with the keys `action`, `table` and `name`, and with the optional keys
`values`, `is_atomic` and `reads_both_databases`. The action `call_api` instead has the keys
`first_table`, `callee` and `round_trip_s`.
"""

import time
import traceback
from contextlib import nullcontext
from http import HTTPStatus

from django.core.exceptions import ObjectDoesNotExist
from django.db import router, transaction
from django.forms import model_to_dict

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from tests.system.workloads.api.client import Request, send
from tests.system.workloads.api.project import instrumentation
from tests.system.workloads.api.project.models import Document, Order

MODELS = {"documents": Document, "orders": Order}
CALL_FAILED = (HTTPStatus.GATEWAY_TIMEOUT, "The call to the other machine has failed.")


def perform(step):
    """Perform a step, and return the status and the data of a `Response`."""
    try:
        if step["action"] == "call_api":
            return _call_api(step)
        status, data = HTTPStatus.OK, _perform(step)
    except ObjectDoesNotExist:
        status, data = HTTPStatus.NOT_FOUND, None
    except ClusterUnavailable as error:
        status, data = HTTPStatus.SERVICE_UNAVAILABLE, {"code": "unavailable", "detail": str(error)}
    except CommitUncertain as error:
        status, data = HTTPStatus.GATEWAY_TIMEOUT, str(error)
    except Exception:
        status, data = HTTPStatus.INTERNAL_SERVER_ERROR, traceback.format_exc()
    return status, data


def create_elsewhere(step):
    """Create the step's row through another machine's API, and return whether that succeeded."""
    time.sleep(step["round_trip_s"])  # The test's network only delays the raftnodes' messages.
    creation = {"action": "create", "table": step["table"], "name": step["name"], "values": {}}
    return send(step["callee"], Request("POST", "/step", creation)).status == HTTPStatus.OK


def _call_api(step):
    """Read a table, create a row on another machine, and return the row's name if it is found."""
    MODELS[step["first_table"]].objects.exists()
    if not create_elsewhere(step):
        return CALL_FAILED
    names = MODELS[step["table"]].objects.values_list("name", flat=True)
    return HTTPStatus.OK, names.filter(name=step["name"]).first()


def _perform(step):
    if action := instrumentation.ACTIONS.get(step["action"]):
        return action(step.get("values"))
    model = MODELS[step["table"]]
    if step.get("reads_both_databases"):
        # A wait for one database must not count for the other.
        (Order if model is Document else Document).objects.exists()
    block = transaction.atomic(router.db_for_write(model))
    with block if step.get("is_atomic") else nullcontext():
        return ACTIONS[step["action"]](model, step["name"], step.get("values"))


def _create(model, name, values):
    model.objects.create(name=name, **values)


def _read(model, name, _):
    return model_to_dict(model.objects.get(name=name))


def _change(model, name, values):
    """Read the row and save all its fields, which undoes any write that the read has missed."""
    row = model.objects.get(name=name)
    for field, value in values.items():
        setattr(row, field, value)
    row.save()


def _overwrite(model, name, values):
    model.objects.filter(name=name).update(**values)


def _delete(model, name, _):
    model.objects.get(name=name).delete()


ACTIONS = {
    "create": _create,
    "read": _read,
    "change": _change,
    "overwrite": _overwrite,
    "delete": _delete,
}
