"""An S3-compatible service receives no optional checksums, however its endpoint is configured."""

import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from unittest import mock

import pytest
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from django.core.files.storage import storages

from raftdjango.utils.files.locations import LocationError, StorageLocation, open_storage
from tests.support.archive.s3 import ENVIRONMENT

pytestmark = pytest.mark.extended

BODY = b"<Result><UploadId>1</UploadId></Result>"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self):
        self.server.checksums += [name for name in self.headers if "checksum" in name.lower()]
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Length", str(len(BODY)))
        self.send_header("ETag", '"1"')
        self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(BODY)

    do_GET = do_HEAD = do_POST = do_PUT = respond  # noqa: N815


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.checksums = []
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.fixture
def options(settings, monkeypatch, tmp_path):
    environment = {key: value for key, value in os.environ.items() if not key.startswith("AWS_")}
    files = {"AWS_CONFIG_FILE": str(tmp_path / "config"), "AWS_SHARED_CREDENTIALS_FILE": os.devnull}
    monkeypatch.setattr(os, "environ", environment | ENVIRONMENT | files)
    options = {"bucket_name": "backups", "access_key": "key", "secret_key": "secret"}
    bucket = {"BACKEND": "storages.backends.s3.S3Storage", "OPTIONS": options}
    settings.STORAGES = settings.STORAGES | {"bucket": bucket}
    return options


@pytest.mark.parametrize("source", ["option", "setting", "variable", "profile"])
def test_requests_have_no_checksums(server, options, settings, tmp_path, source):
    options["transfer_config"] = TransferConfig(multipart_threshold=100)
    if source == "option":
        options["endpoint_url"] = server.url
    elif source == "setting":
        settings.AWS_S3_ENDPOINT_URL = server.url
    elif source == "variable":
        os.environ["AWS_ENDPOINT_URL_S3"] = server.url
    else:
        (tmp_path / "config").write_text(f"[default]\nendpoint_url = {server.url}\n")
    assert storages["bucket"].bucket.meta.client.meta.endpoint_url == server.url

    location = open_storage("bucket")
    location.save("single", BytesIO(b"x"))
    location.save("multipart", BytesIO(bytes(200)))
    location.read("single")

    assert server.checksums == []


@pytest.mark.parametrize("source", ["option", "variable", "profile"])
def test_explicit_choice_is_kept(server, options, tmp_path, source):
    options["endpoint_url"] = server.url
    if source == "option":
        options["client_config"] = Config(request_checksum_calculation="when_supported")
    elif source == "variable":
        os.environ["AWS_REQUEST_CHECKSUM_CALCULATION"] = "when_supported"
    else:
        (tmp_path / "config").write_text("[default]\nrequest_checksum_calculation=when_supported\n")
    open_storage("bucket").save("single", BytesIO(b"x"))
    assert server.checksums


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [(None, None), ("https://s3.amazonaws.com", None), ("https://s3.invalid", "when_required")],
)
def test_amazon_and_other_options_are_unaffected(options, endpoint, expected):
    options.update(endpoint_url=endpoint, addressing_style="path")
    open_storage("bucket")  # This makes no request.
    config = storages["bucket"].client_config
    assert config.request_checksum_calculation == expected
    assert config.s3 == {"addressing_style": "path"}


@pytest.mark.parametrize(
    ("header", "has_advice"), [("Content-MD5", True), ("x-amz-checksum-*", True), ("Date", False)]
)
def test_error_about_a_missing_checksum_has_advice(header, has_advice):
    storage = mock.Mock()
    storage.save.side_effect = ValueError(f"Missing required header: {header}")
    with pytest.raises(LocationError, match="Missing required header") as caught:
        StorageLocation("the bucket", storage).save("file", BytesIO(b"x"))
    # The archive reports the error itself, whereas a backup reports its cause.
    for error in (caught.value, caught.value.__cause__):
        assert ("AWS_REQUEST_CHECKSUM_CALCULATION=when_supported" in str(error)) == has_advice
