"""Errors for invalid arguments of `configure()` and `configure_production()`."""

from __future__ import annotations

import difflib
import inspect
import re
from functools import wraps
from typing import TYPE_CHECKING, Any, NoReturn, ParamSpec

from django.core.exceptions import ImproperlyConfigured

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

P = ParamSpec("P")

HOST = r"[A-Za-z0-9][\w.-]*|\[[0-9A-Fa-f:.]+\]"
EXPECTED = {
    "database": 'the path of a SQLite file, as in database=BASE_DIR / "db.sqlite3"',
    "public_uploads": (
        'a list of directories without leading slashes, as in public_uploads=["avatars/"]'
    ),
    "name": (
        "a lowercase letter followed by up to 30 lowercase letters, digits, hyphens and "
        'underscores, as in name="mysite"'
    ),
    "domain": (
        "a host name or a list of host names, without a scheme, port or path. Write an "
        "international name in its xn-- form, a wildcard with a leading dot instead of '*.', and "
        'any other name as in domain="www.example.com"'
    ),
    "balancer": (
        "the IP address or network from which the load balancer connects, or a list of them, as in "
        'balancer="10.0.0.0/24"'
    ),
    "cdn": (
        "the IP address or network from which the CDN connects, a list of them, or the name in "
        'cdn="cloudflare"'
    ),
    "machines": (
        "a dictionary that maps each node id to a different address, as in "
        'machines={"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}'
    ),
    "backups": (
        "an absolute path outside the project, an s3://, gs:// or azure:// URL without "
        'credentials, or None, as in backups="/mnt/nas"'
    ),
    "alerts": 'an email address, a list of addresses or None, as in alerts="ops@example.com"',
    "mail": (
        "an smtp:// or smtps:// URL without the password, which is read from the environment "
        'variable EMAIL_HOST_PASSWORD, as in mail="smtp://user@mail.example.com:587"'
    ),
    "jobs": (
        "a dictionary, as in "
        'jobs={"report": {"schedule": "30 2 * * *", "command": "manage.py report"}}'
    ),
    "processes": 'a dictionary, as in processes={"chat": "manage.py runworker chat"}',
    "ssh_user": 'a user name, as in ssh_user="admin"',
    "data_dir": 'an absolute path, as in data_dir="/var/lib/mysite"',
}


def reject(argument: str) -> NoReturn:
    """Raise the error for an invalid value. The value is omitted because it may be a secret."""
    raise ImproperlyConfigured(
        f"The argument {argument!r} is invalid. It must be {EXPECTED[argument]}."
    ) from None


def is_host_name(text: str) -> bool:
    """Return whether the text is a host name or an address. A leading dot is a wildcard."""
    return bool(re.fullmatch(rf"\.?{HOST}", text, re.ASCII))


def string_list(argument: str, value: object) -> list[str]:
    """Return the value of an argument that accepts either one string or several."""
    values = [value] if isinstance(value, str) else value
    if not isinstance(values, list | tuple) or not all(isinstance(item, str) for item in values):
        reject(argument)
    return list(values)


def settings_helper(function: Callable[P, None]) -> Callable[P, None]:
    """Check a helper's call, and raise errors that are more helpful than Python's `TypeError`."""
    _, *parameters = inspect.signature(function).parameters.values()
    keywords = {parameter.name: parameter for parameter in parameters}

    @wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> None:
        _check_namespace(function.__name__, args)
        _check_names(function.__name__, keywords, kwargs)
        for name, value in kwargs.items():
            parameter = keywords[name]
            is_switch = parameter.annotation.startswith("bool")
            # A string from the environment, such as "False", would otherwise count as true.
            if is_switch and not isinstance(value, bool) and value is not parameter.default:
                raise ImproperlyConfigured(
                    f"The argument {name!r} is invalid. It must be True or False, as in "
                    f"{name}=True."
                )
        function(*args, **kwargs)

    return checked


def _check_namespace(function: str, args: tuple[Any, ...]) -> None:
    if len(args) != 1 or not isinstance(args[0], dict):
        raise ImproperlyConfigured(
            f"Pass globals() as the first argument of {function}(), and pass all other arguments "
            "by name."
        )
    if "INSTALLED_APPS" not in args[0]:
        raise ImproperlyConfigured(
            f"{function}() was called before INSTALLED_APPS was defined. Move the call to the end "
            "of the settings module."
        )


def _check_names(
    function: str, keywords: Mapping[str, inspect.Parameter], kwargs: Mapping[str, Any]
) -> None:
    for name in kwargs:
        if name not in keywords:
            hint = f"Its arguments are: {', '.join(keywords)}."
            if suggestions := difflib.get_close_matches(name.lower(), keywords, n=1):
                hint = f"Did you mean {suggestions[0]!r}?"
            raise ImproperlyConfigured(f"{function}() has no argument {name!r}. {hint}")
    for name, parameter in keywords.items():
        if parameter.default is parameter.empty and name not in kwargs:
            raise ImproperlyConfigured(
                f"{function}() requires the argument {name!r}. It must be {EXPECTED[name]}."
            )
