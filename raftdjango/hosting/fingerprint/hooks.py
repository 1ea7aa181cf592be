"""Find the objects through which a raftnode can call the project, apart from those in settings."""

from __future__ import annotations

import logging
import sys
from functools import partial, partialmethod
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.contrib.auth import get_user_model
from django.contrib.auth.signals import user_login_failed
from django.db.backends.signals import connection_created
from django.db.models import signals

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.models import Field

    from raftdjango.hosting.fingerprint.sources import Sources

CALLABLE_TYPES = (
    type,
    FunctionType,
    MethodType,
    classmethod,
    staticmethod,
    property,
    partial,
    partialmethod,
)


def find_all(sources: Sources) -> Iterator[object]:
    """Yield the objects that a raftnode may call. Most of them are not the project's."""
    yield from _receivers(connection_created)
    yield from _logging_objects()
    yield from filter(sources.defines, _library_attributes(sources))
    if apps.is_installed("django.contrib.auth"):
        yield from _login_objects()


def user_fields() -> list[Field[Any, Any]]:
    """Return the fields that the raftnode selects when a staff user logs in to its endpoints."""
    if not apps.is_installed("django.contrib.auth"):
        return []
    return list(get_user_model()._meta.concrete_fields)


def _login_objects() -> Iterator[object]:
    user_model = get_user_model()
    yield user_model
    yield user_model._default_manager
    yield from user_fields()
    yield from _receivers(user_login_failed)
    # A login saves the user if the password's hash is outdated.
    for signal in (signals.pre_init, signals.post_init, signals.pre_save, signals.post_save):
        yield from _receivers(signal, user_model)


def related_models(sources: Sources) -> list[object]:
    """Return the models that the sources can reach without importing them, as in `user.profile`."""
    if sources.mentions("get_model") or any(
        map(sources.files_of, settings.AUTHENTICATION_BACKENDS)
    ):
        return list(apps.get_models())
    if not apps.is_installed("django.contrib.auth"):
        return []
    return [
        field.related_model
        for field in get_user_model()._meta.get_fields()
        if field.is_relation and sources.mentions(getattr(field, "accessor_name", field.name))
    ]


def _receivers(signal: Any, sender: object = None) -> list[object]:
    """Return the receivers for one sender or, by default, those for any sender."""
    senders = {id(None), id(sender)}
    return [
        receiver
        for (_, sender_id), receiver, *_ in signal.receivers
        if sender is None or sender_id in senders
    ]


def _logging_objects() -> Iterator[object]:
    """Yield the installed handlers and filters, which a project may set up without `LOGGING`."""
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger):
            yield from logger.filters
            for handler in logger.handlers:
                yield from (handler, handler.formatter, *handler.filters)


def _library_attributes(sources: Sources) -> Iterator[object]:
    """Yield the functions and classes of all libraries, in which the project may have patches."""
    classes = {}
    for module in list(sys.modules.values()):
        if type(module) is ModuleType and not sources.file_of_module(module):
            for value in _callables(module):
                yield value
                if isinstance(value, type):
                    classes[id(value)] = value
    for value in classes.values():
        yield from _callables(value)


def _callables(owner: object) -> list[object]:
    # `isinstance()` would evaluate lazy objects, such as `default_storage`.
    return [value for value in vars(owner).values() if issubclass(type(value), CALLABLE_TYPES)]
