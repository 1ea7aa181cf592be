"""The checks report what a site would lose with its only machine."""

import pytest

from raftdjango.integration.checks import backups
from raftdjango.integration.checks.backups import check_one_machine
from raftdjango.integration.checks.security import check_deployment

pytestmark = pytest.mark.extended

SITE = {"NODES": {"n1": "https://a:1"}, "DEPLOY": {"NAME": "shop"}, "DATA_DIR": "/srv/shop/raft"}


@pytest.mark.parametrize(
    ("options", "fields", "expected"),
    [
        ({"ARCHIVE": "bucket", "BACKUPS": "bucket"}, [], []),
        ({"ARCHIVE": "/not-mounted/archive", "BACKUPS": "/srv/shop/backups"}, [], ["W112"] * 2),
        ({"ARCHIVE": "/dev/another-file-system"}, [], []),
        ({"BACKUPS": "bucket"}, ["shop.Product.photo"], ["W113"]),
        ({}, ["shop.Product.photo"], []),
        ({"NODES": {"n1": "https://a:1", "n2": "https://b:1"}, "ARCHIVE": "/a"}, ["photo"], []),
    ],
)
def test_data_without_a_copy_elsewhere(settings, monkeypatch, options, fields, expected):
    monkeypatch.setattr(backups, "fields_with_local_files", lambda: fields)
    settings.RAFTDJANGO = SITE | options
    assert [message.id[-4:] for message in check_one_machine()] == expected
    assert "raftdjango.W045" not in [message.id for message in check_deployment()]
