"""Saves the state of a request before its view runs, and restores that state for a retry.

The saved state includes containers and the attributes of the objects that views commonly modify:
the session, the message storage, and model instances such as `request.user`. Other objects are not
copied, because they may refer to resources such as sockets.
"""

from __future__ import annotations

import copy
from io import BytesIO
from typing import TYPE_CHECKING, Any

from django.contrib.messages.storage.base import BaseStorage
from django.contrib.sessions.backends.base import SessionBase
from django.db.models import Model, base
from django.http import QueryDict
from django.utils import functional
from django.utils.datastructures import MultiValueDict
from django.utils.functional import LazyObject

if TYPE_CHECKING:
    from django.http import HttpRequest

BODY_ATTRIBUTES = frozenset(
    {"_body", "_read_started", "_stream", "_post", "_files", "_upload_handlers"}
)
"""Request attributes that cache the body and are preserved across attempts."""
FORM_ATTRIBUTES = frozenset({"_post", "_files"})
ALWAYS_SAVED_ATTRIBUTES = frozenset({"session", "_messages"})
"""Request attributes whose state is saved regardless of their type."""
SERVER_ATTRIBUTES = frozenset({"environ", "META", "scope"})
"""Dictionaries provided by the web server. Only `META` is restored, from a shallow copy."""


class SavedRequest:
    """A copy of a request's state, excluding its body, taken when the instance is created."""

    def __init__(self, request: HttpRequest) -> None:
        self._request = request
        attributes = vars(request)
        self._attributes = dict(attributes)
        self._containers = {
            name: _copy_containers(value)
            for name, value in self._attributes.items()
            if name not in SERVER_ATTRIBUTES | BODY_ATTRIBUTES and _is_container(value)
        }
        self._meta = dict(request.META)
        self._unevaluated_lazy_objects: list[Any] = []
        self._object_states = [
            (instance, _copy_containers(vars(instance))) for instance in self._scan_attributes()
        ]
        """Each saved object, paired with a copy of its attributes."""
        self._forms: dict[str, Any] = {}
        if "_post" in attributes:
            self._save_forms()

    def _scan_attributes(self) -> list[Any]:
        """Return the objects whose state must be saved, and record all unevaluated lazy objects."""
        objects: dict[int, Any] = {}
        for name, value in self._attributes.items():
            is_lazy = _has_type(value, LazyObject)
            if is_lazy and value._wrapped is functional.empty:
                self._unevaluated_lazy_objects.append(value)
            else:
                instance = value._wrapped if is_lazy else value
                _collect_objects(instance, objects, any_type=name in ALWAYS_SAVED_ATTRIBUTES)
        return list(objects.values())

    @property
    def has_form_data(self) -> bool:
        """Whether a copy of the parsed form data has been saved."""
        return bool(self._forms)

    def save_forms_when_parsed(self) -> None:
        """Save the form data as soon as Django parses it, since the body may not be buffered."""
        request: Any = self._request
        if self._forms:
            return
        if hasattr(request, "_post"):
            self._save_forms()
            return
        parse = request._load_post_and_files

        def parse_and_save() -> None:
            vars(request).pop("_load_post_and_files", None)
            parse()
            self._save_forms()

        request._load_post_and_files = parse_and_save

    def _save_forms(self) -> None:
        attributes = vars(self._request)
        self._forms = {
            name: _copy_containers(attributes[name]) for name in FORM_ATTRIBUTES & attributes.keys()
        }

    def restore(self) -> None:
        """Restore the request to its saved state and rewind its uploaded files."""
        attributes = vars(self._request)
        body = self._body_attributes_for_retry()
        attributes.clear()
        attributes.update({**self._attributes, **body})
        for name, contents in self._containers.items():
            # Assign a new container, because the original may be shared with other code.
            attributes[name] = _copy_containers(contents)
        self._request.META.clear()
        self._request.META.update(self._meta)
        for lazy_object in self._unevaluated_lazy_objects:
            lazy_object._wrapped = functional.empty
        for instance, contents in self._object_states:
            vars(instance).clear()
            vars(instance).update(_copy_containers(contents))
        if "_files" in body:
            for _, files in body["_files"].lists():
                for file in files:
                    file.seek(0)

    def _body_attributes_for_retry(self) -> dict[str, Any]:
        """Return the request attributes that allow the next attempt to read the body again."""
        attributes = vars(self._request)
        body = {name: value for name, value in attributes.items() if name in BODY_ATTRIBUTES}
        if "_body" in body:
            # Drop the parsed form data. Django parses the buffered body again on demand.
            body = {name: value for name, value in body.items() if name not in FORM_ATTRIBUTES}
            body["_stream"] = BytesIO(body["_body"])
        # Saved form data takes precedence, because middleware may have replaced the data that
        # Django originally parsed.
        body.update({name: _copy_containers(value) for name, value in self._forms.items()})
        return body


def _has_type(value: Any, *types: type) -> bool:
    """Check the type of `value`. Unlike `isinstance()`, this does not evaluate lazy objects."""
    return issubclass(type(value), types)


def _copy_containers(value: Any, memo: dict[int, Any] | None = None) -> Any:
    """Recursively copy containers, without copying the other objects that they contain.

    As in `copy.deepcopy()`, `memo` tracks existing copies in order to handle circular references.
    """
    if memo is None:
        memo = {}
    if id(value) in memo:
        return memo[id(value)]
    value_type = type(value)
    if _has_type(value, MultiValueDict):
        return _copy_multi_value_dict(value)
    # Iterate over shallow copies, because another thread may modify a shared container.
    if value_type is dict:
        duplicate = value.copy()
        memo[id(value)] = duplicate
        for key, item in value.copy().items():
            duplicate[key] = _copy_containers(item, memo)
        return duplicate
    if value_type is list:
        duplicate = value.copy()
        memo[id(value)] = duplicate
        duplicate[:] = [_copy_containers(item, memo) for item in value.copy()]
        return duplicate
    return set(value) if value_type is set else value


def _copy_multi_value_dict(value: Any) -> Any:
    duplicate = copy.copy(value)
    if _has_type(value, QueryDict):
        duplicate._mutable = value._mutable  # Copying a QueryDict always makes it mutable.
    return duplicate


def _is_container(value: Any) -> bool:
    return type(value) in {dict, list, set} or _has_type(value, MultiValueDict)


def _collect_objects(value: Any, objects: dict[int, Any], *, any_type: bool = False) -> None:
    """Add `value` to `objects` if it is a model instance, a session or a message storage.

    Also add the objects that hold part of its state, such as a model's cached related instances.
    `objects` is keyed by `id()`. If `any_type` is true, add `value` regardless of its type.
    """
    if id(value) in objects or not (any_type or _has_type(value, Model, SessionBase, BaseStorage)):
        return
    attributes = getattr(value, "__dict__", None)
    if attributes is None:
        return
    objects[id(value)] = value
    if _has_type(value, BaseStorage):
        # Django's default message storage delegates to several other storages.
        for storage in getattr(value, "storages", ()):
            _collect_objects(storage, objects)
    state = attributes.get("_state")
    if _has_type(value, Model) and _has_type(state, base.ModelState):
        objects[id(state)] = state
        for related in list(vars(state).get("fields_cache", {}).values()):
            _collect_objects(related, objects)
