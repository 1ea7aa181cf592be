"""Describe the settings that a raftnode may read, in a form that is the same in every process.

An authentication backend or a storage can read any setting. A setting therefore counts unless it is
known to concern only pages, tasks, the deploy, or project code that the raftnode does not call.
"""

from __future__ import annotations

import copyreg
import re
from io import TextIOWrapper
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import global_settings, settings

from raftdjango.hosting.fingerprint.sources import MustRestart

if TYPE_CHECKING:
    from raftdjango.hosting.fingerprint.sources import Sources

UNUSED = re.compile(
    r"""
    ALLOWED_HOSTS | APPEND_SLASH | [AW]SGI_APPLICATION | AUTH_PASSWORD_VALIDATORS | FORM_RENDERER
    | INTERNAL_IPS | LANGUAGES | LOG(IN|OUT)_\w*URL | MIDDLEWARE | MIGRATION_MODULES | ROOT_URLCONF
    | SETTINGS_MODULE | TASKS | TEMPLATES | TEST_RUNNER | X_FRAME_OPTIONS | \w+_APPS
    | (CSRF|MESSAGE|SECURE|SESSION|STATICFILES)_\w+
    | CHANNEL_LAYERS | HUEY | Q_CLUSTER | REST_FRAMEWORK | (SOCIAL)?ACCOUNT_FORMS
    | (CELERY|COMPRESS|CORS|CRISPY|WAGTAIL|WHITENOISE)\w+
    """,
    re.VERBOSE,
)


class SettingsReader:
    """Reads the settings, and adds the code and the files that they name to the sources."""

    def __init__(self, sources: Sources) -> None:
        self._sources = sources

    def read(self) -> dict[str, object]:
        """Return a description of each setting that counts, by its name."""
        values = self._values()
        names = [name for name in values if self._may_be_read(name, values[name])]
        described = {name: self._describe_setting(name, values[name]) for name in names}
        for name in sorted(values.keys() - names):
            if self._sources.mentions(name):
                described[name] = self._describe_setting(name, values[name])
        # The project's own apps count only through their hooks.
        described["the installed apps"] = self._library_apps()
        return described

    def _may_be_read(self, name: str, value: object) -> bool:
        """Return whether Django or a library may read a setting in a raftnode."""
        if UNUSED.fullmatch(name):
            return False
        if hasattr(global_settings, name) or not isinstance(value, str):
            return True
        # A setting such as `PAYMENT_CLIENT = "shop.payments.Client"` is the project's own if the
        # project loads the class itself, and the setting does not have a library's prefix.
        return not self._sources.loads_setting(name, value) or any(
            name.split("_")[0].lower() in app for app in self._library_apps()
        )

    def _library_apps(self) -> list[str]:
        names = [config.name for config in apps.get_app_configs()]
        return [name for name in names if not self._sources.files_of(name)]

    def _values(self) -> dict[str, object]:
        # `settings` itself would warn about deprecated names, and reject an empty secret key.
        holder = vars(settings)["_wrapped"]
        values = {name: getattr(holder, name) for name in dir(holder) if name.isupper()}
        for key, value in (values.pop("RAFTDJANGO", None) or {}).items():
            if key != "DEPLOY":
                values[f"RAFTDJANGO[{key!r}]"] = value
        return values

    def _describe_setting(self, name: str, value: object) -> object:
        try:
            return self._describe(value)
        except (TypeError, RecursionError):
            raise MustRestart(f"The value of the setting {name} cannot be compared.") from None

    def _describe(self, value: object) -> object:
        match value:
            case None | int() | float() | bytes():
                return value
            case str() | PurePath():
                self._sources.add_named(str(value))
                return str(value)
            case dict():
                return [(repr(key), self._describe(item)) for key, item in value.items()]
            case list() | tuple():
                return list(map(self._describe, value))
            case set() | frozenset():
                return sorted(map(repr, map(self._describe, value)))
        return self._describe_object(value)

    def _describe_object(self, value: object) -> object:
        if isinstance(value, type | FunctionType | BuiltinFunctionType):
            self._sources.add_definition(value)
            cells = (value.__closure__ or ()) if isinstance(value, FunctionType) else ()
            captured = self._describe([cell.cell_contents for cell in cells])
            return value.__module__, value.__qualname__, captured
        if isinstance(value, TextIOWrapper):  # `LOGGING` often contains `sys.stdout`.
            return value.name
        # The pickle protocol describes an object by its class and its state.
        reduce = copyreg.dispatch_table.get(type(value))
        return self._describe(reduce(value) if reduce else value.__reduce_ex__(4))
