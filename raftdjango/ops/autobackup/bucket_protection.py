"""Tell the administrators once if the backups' bucket is public, or keeps no deleted files.

The settings cannot show either, so this module asks the bucket about a backup that was just saved.
It covers S3 and compatible services, and reports only what the bucket has answered clearly.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import requests
from django.conf import settings
from django.db import Error

from raftdjango.locks import lock_database_alias
from raftdjango.models import JobRun
from raftdjango.ops.alerts.mail import send_to_admins
from raftdjango.ops.cron.jobs import Job, JobNotRun
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.locations import get_storage, is_alias
from raftdjango.utils.manual import help_command
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.ops.dialog import Dialog

TIMEOUT_S = 20
CLAIM_INTERVAL_S = 1
"""The backup has already been claimed, so the claim only records that the check was made."""


def report_once(where: str | Path, backup: str, dialog: Dialog) -> None:
    """Check the bucket that contains a new backup, unless that has been done. This never fails."""
    storage: Any = get_storage(str(where)) if is_alias(where) else None
    if not hasattr(storage, "endpoint_url"):
        return
    digest = sha256(f"{storage.endpoint_url} {storage.bucket_name}".encode()).hexdigest()
    job = f"raftdjango-bucket-{digest[:12]}"

    def report() -> int:
        from botocore.exceptions import BotoCoreError, ClientError

        try:
            if findings := find_weaknesses(storage, backup):
                _tell(findings, dialog)
        except (BotoCoreError, ClientError, requests.RequestException, OperationAborted) as error:
            dialog.warn(f"The next backup will check the bucket's protection again. {error}")
            return 1
        return 0

    with suppress(JobNotRun, Error):  # The next backup tries again.
        if not JobRun.objects.using(lock_database_alias()).filter(job=job, exit_status=0).exists():
            Job(job, CLAIM_INTERVAL_S, dialog.warn).run_once(wall_time(), report)


def find_weaknesses(storage: Any, name: str) -> list[str]:
    """Return a paragraph for each weakness of the bucket of an `S3Storage` that has this file."""
    client = storage.connection.meta.client
    file = {"Bucket": storage.bucket_name, "Key": f"{storage.location}/{name}".lstrip("/")}
    findings = []
    if _is_public(client, file, verify=storage.verify):
        findings.append(
            f"The bucket {storage.bucket_name} is public: anyone who knows a backup's address can "
            "download all of the site's data, including passwords and sessions. Turn off public "
            "access to the bucket now."
        )
    if not _keeps_versions(client, file):
        findings.append(
            f"The bucket {storage.bucket_name} keeps no versions of deleted files, so one "
            "compromised process of the site can delete every backup. Enable versioning, or use "
            "your provider's equivalent. For the steps, run: "
            f"{help_command('guides/backups/protect-the-bucket')}"
        )
    return findings


def _is_public(client: Any, file: dict[str, str], *, verify: bool | str | None) -> bool:
    # Without its query, the URL has no signature.
    url = client.generate_presigned_url("get_object", Params=file).partition("?")[0]
    response = requests.head(url, timeout=TIMEOUT_S, verify=verify)
    return response.status_code == HTTPStatus.OK


def _keeps_versions(client: Any, file: dict[str, str]) -> bool:
    try:
        return bool(client.get_bucket_versioning(Bucket=file["Bucket"]).get("Status") == "Enabled")
    except client.exceptions.ClientError:
        # The site's credentials should not allow that request. A file has a version id only if it
        # was saved while versioning was enabled.
        return client.head_object(**file).get("VersionId") not in {None, "null"}


def _tell(findings: list[str], dialog: Dialog) -> None:
    for finding in findings:
        dialog.warn(finding)
    if settings.ADMINS:
        body = "\n\n".join([*findings, "This message is sent only once for each bucket."])
        send_to_admins("The bucket of the backups is not protected", body)
