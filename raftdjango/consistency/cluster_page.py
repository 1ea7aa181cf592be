"""Identifies requests for the admin's cluster page, which must load without a working cluster.

Operators need this page most when the cluster has lost its majority. Middleware loads the session
and the user before Django resolves the view, so the request must be identified by its path.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.conf import settings
from django.urls import resolve
from django.utils import translation

if TYPE_CHECKING:
    from django.http import HttpRequest

URL_NAME = "raftdjango_cluster_changelist"
PATH_SUFFIX = "/raftdjango/cluster/"


def is_for_cluster_page(request: HttpRequest) -> bool:
    """Return whether the request is for the cluster page of an admin site."""
    return is_cluster_page_path(request.path_info, getattr(request, "urlconf", None))


def is_cluster_page_path(path: str, urlconf: str | None = None) -> bool:
    """Return whether a path, without its script prefix, resolves to a cluster page."""
    if not path.endswith(PATH_SUFFIX):  # Avoid resolving the URL for most requests.
        return False
    # Django's i18n_patterns() only match the active language, and the locale middleware may not
    # have activated a language yet.
    with translation.override(translation.get_language_from_path(path) or settings.LANGUAGE_CODE):
        try:
            return resolve(path, urlconf).url_name == URL_NAME
        except Exception:  # Django handles the error of a path converter when it resolves the path.
            return False
