"""Saves the state of a request before its view runs, and restores it for a retry.

It copies containers, and the attributes of objects that views usually change: the session, the
messages, and model instances such as `request.user`. It copies no other object, since that may be a
socket or refer to one.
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
"""The attributes in which a request keeps a body that was read, for the next attempt."""
FORM_ATTRIBUTES = frozenset({"_post", "_files"})
ALWAYS_SAVED = frozenset({"session", "_messages"})
"""The attributes of a request whose objects are saved, whatever their class."""
FROM_SERVER = frozenset({"environ", "META", "scope"})
"""The dictionaries that come from the web server. Only the top level of `META` is restored."""


class SavedRequest:
    """The state of a request, except for its body, at the moment this object was created."""

    def __init__(self, request: HttpRequest) -> None:
        self._request = request
        attributes = vars(request)
        self._attributes = dict(attributes)
        self._containers = {
            name: _copy_containers(value)
            for name, value in self._attributes.items()
            if name not in FROM_SERVER | BODY_ATTRIBUTES and _is_container(value)
        }
        self._meta = dict(request.META)
        self._unevaluated: list[Any] = []
        found: dict[int, Any] = {}
        for name, value in self._attributes.items():
            lazy = _has_type(value, LazyObject)
            if lazy and value._wrapped is functional.empty:
                self._unevaluated.append(value)
            else:
                value = value._wrapped if lazy else value
                _collect_objects(value, found, any_type=name in ALWAYS_SAVED)
        self._object_states = [(each, _copy_containers(vars(each))) for each in found.values()]
        """Each saved object, with a copy of its attributes."""
        self._forms: dict[str, Any] = {}
        if "_post" in attributes:
            self._save_forms()

    @property
    def has_forms(self) -> bool:
        """Whether Django has parsed the form, and a copy of the parsed form is saved."""
        return bool(self._forms)

    def remember_forms(self) -> None:
        """Save the form as soon as Django has parsed it, in case the body is not buffered."""
        request: Any = self._request
        if self._forms:
            return
        if hasattr(request, "_post"):
            self._save_forms()
            return
        parse = request._load_post_and_files

        def parse_and_remember() -> None:
            vars(request).pop("_load_post_and_files", None)
            parse()
            self._save_forms()

        request._load_post_and_files = parse_and_remember

    def _save_forms(self) -> None:
        attributes = vars(self._request)
        self._forms = {
            name: _copy_containers(attributes[name]) for name in FORM_ATTRIBUTES & attributes.keys()
        }

    def restore(self) -> None:
        """Put the request back into its saved state, and rewind its uploaded files."""
        attributes = vars(self._request)
        body = {name: value for name, value in attributes.items() if name in BODY_ATTRIBUTES}
        if "_body" in body:
            # Django parses the buffered body again if the view asks for the form.
            body = {name: value for name, value in body.items() if name not in FORM_ATTRIBUTES}
            body["_stream"] = BytesIO(body["_body"])
        # A saved form comes first, because middleware may have replaced the one that Django parsed.
        body.update({name: _copy_containers(value) for name, value in self._forms.items()})
        attributes.clear()
        attributes.update({**self._attributes, **body})
        for name, contents in self._containers.items():
            # Assign a new container instead of refilling the old one, which other code may share.
            attributes[name] = _copy_containers(contents)
        self._request.META.clear()
        self._request.META.update(self._meta)
        for lazy in self._unevaluated:
            lazy._wrapped = functional.empty
        for instance, contents in self._object_states:
            vars(instance).clear()
            vars(instance).update(_copy_containers(contents))
        for _, files in body["_files"].lists() if "_files" in body else ():
            for file in files:
                file.seek(0)


def _has_type(value: Any, *kinds: type) -> bool:
    """Test like `isinstance()`, which would evaluate a lazy object."""
    return issubclass(type(value), kinds)


def _copy_containers(value: Any, copies: dict[int, Any] | None = None) -> Any:
    """Copy nested containers, but no other objects. `copies` handles circular references."""
    copies = {} if copies is None else copies
    if id(value) in copies:
        return copies[id(value)]
    kind = type(value)
    if _has_type(value, MultiValueDict):
        duplicate: Any = copy.copy(value)
        if _has_type(value, QueryDict):
            duplicate._mutable = value._mutable
        return duplicate
    # Iterate over a shallow copy, because another thread may change a shared container meanwhile.
    if kind is dict:
        copies[id(value)] = duplicate = value.copy()
        for name, each in value.copy().items():
            duplicate[name] = _copy_containers(each, copies)
        return duplicate
    if kind is list:
        copies[id(value)] = duplicate = value.copy()
        duplicate[:] = [_copy_containers(each, copies) for each in value.copy()]
        return duplicate
    return set(value) if kind is set else value


def _is_container(value: Any) -> bool:
    return type(value) in {dict, list, set} or _has_type(value, MultiValueDict)


def _collect_objects(value: Any, found: dict[int, Any], *, any_type: bool = False) -> None:
    """Add `value` to `found`, by id, if it is a model instance, a session or a message storage.

    Also add the objects in which it keeps state, such as a model's cached related instances.
    """
    if id(value) in found or not (any_type or _has_type(value, Model, SessionBase, BaseStorage)):
        return
    attributes = getattr(value, "__dict__", None)
    if attributes is None:
        return
    found[id(value)] = value
    if _has_type(value, BaseStorage):
        for each in getattr(value, "storages", ()):  # The default storage consists of several.
            _collect_objects(each, found)
    state = attributes.get("_state")
    if _has_type(value, Model) and _has_type(state, base.ModelState):
        found[id(state)] = state
        for each in list(vars(state).get("fields_cache", {}).values()):
            _collect_objects(each, found)
