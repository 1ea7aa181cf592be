"""Turn off boto3's optional checksums for S3-compatible services.

Since version 1.36, boto3 adds checksum headers and trailers that some of those services reject.
Backups don't depend on them: each backup is read back, and archive files have their own checksums.
"""

from __future__ import annotations

import os
import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Iterator

CHECKSUM_OPTIONS = ("request_checksum_calculation", "response_checksum_validation")
AMAZON_DOMAINS = (".amazonaws.com", ".amazonaws.com.cn")


def omit_optional_checksums(storage: Any) -> None:
    """Adjust an `S3Storage` that has a custom endpoint, but keep any option that the user has set.

    This function makes no requests, and ignores other kinds of storage.
    """
    # Early 1.14 releases of django-storages have only the attribute `config`.
    attribute = "client_config" if hasattr(storage, "client_config") else "config"
    config: Any = getattr(storage, attribute, None)
    unset = [name for name in CHECKSUM_OPTIONS if getattr(config, name, "unsupported") is None]
    if unset and (options := _choose_options(storage, unset)):
        from botocore.config import Config

        setattr(storage, attribute, config.merge(Config(**options)))
        # This discards any connections that were opened with the previous configuration.
        storage.__setstate__(storage.__getstate__())


@contextmanager
def explaining_checksum_errors() -> Iterator[None]:
    """Add advice to an upload's error if it mentions a checksum header."""
    try:
        yield
    except Exception as error:
        if not re.search("content-md5|x-amz-checksum", str(error), re.IGNORECASE):
            raise
        raise OSError(
            f"{str(error).rstrip('.')}. If the bucket requires checksums, set the environment "
            "variable AWS_REQUEST_CHECKSUM_CALCULATION=when_supported."
        ) from error


def _choose_options(storage: Any, names: list[str]) -> dict[str, str]:
    from botocore.configprovider import ConfiguredEndpointProvider
    from botocore.exceptions import BotoCoreError
    from botocore.session import Session

    try:
        session = Session(profile=storage.session_profile or None)
        profile = session.get_scoped_config()
        provider = ConfiguredEndpointProvider(session.full_config, profile, "s3")
        endpoint = storage.endpoint_url
        if not endpoint and not session.get_config_variable("ignore_configured_endpoint_urls"):
            endpoint = provider.provide()
        if not _is_other_service(endpoint):
            return {}
    except (BotoCoreError, ValueError):
        return {}  # The storage's first request reports the invalid configuration.
    return {
        name: "when_required"
        for name in names
        if name not in profile and f"AWS_{name.upper()}" not in os.environ
    }


def _is_other_service(endpoint: str | None) -> bool:
    host = urlsplit(endpoint or "").hostname
    return host is not None and not host.endswith(AMAZON_DOMAINS)
