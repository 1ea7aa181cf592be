"""Fake Google Cloud Storage and Azure Blob Storage servers for the real client libraries.

They listen on loopback. As in the real services, a file is visible only once it is complete.
"""

from __future__ import annotations

import gzip
import json
import re
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from threading import Thread
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

import google_crc32c
from google.auth.credentials import AnonymousCredentials

PAGE = 3
"""The number of names on one page of a listing."""
Answer = tuple[int, dict[str, Any], bytes]


class Blob(NamedTuple):
    data: bytes
    version: int
    encoding: str | None


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Service

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        self.route = unquote(url.path)
        self.query = dict(parse_qsl(url.query))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, headers, body = self.server.answer(self)
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **headers}.items():
            if value is not None:
                self.send_header(name, str(value))
        self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def log_message(self, *arguments: Any) -> None:
        pass


class Service(ThreadingHTTPServer):
    """A storage service with a single bucket."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.blobs: dict[str, Blob] = {}
        self.parts: dict[str, Any] = {}
        self.versions = count(1)
        Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def answer(self, request: Request) -> Answer:
        raise NotImplementedError

    def page(self, names: set[str], after: str) -> tuple[list[str], str]:
        """Return the next page of names and the continuation token."""
        rest = sorted(name for name in names if name > after)
        return rest[:PAGE], rest[PAGE - 1] if len(rest) > PAGE else ""


class Google(Service):
    @property
    def environment(self) -> dict[str, str]:
        return {"STORAGE_EMULATOR_HOST": self.url, "NO_GCE_CHECK": "true"}

    @property
    def options(self) -> dict[str, Any]:
        return {"bucket_name": "b", "project_id": "tests", "credentials": AnonymousCredentials()}

    def answer(self, request: Request) -> Answer:
        query = request.query
        name = request.route.partition("/b/b/o/")[2]
        if "uploadType" in query:
            return self._upload(request)
        if request.route.endswith("/b/b/o"):
            return self._list(query["prefix"], query.get("pageToken", ""))
        blob = self.blobs.get(name)
        if not blob or int(query.get("generation", blob.version)) != blob.version:
            return 404, {}, b"{}"
        if request.command == "DELETE":
            del self.blobs[name]
            return 204, {}, b""
        if query.get("alt") != "media":
            return 200, {}, json.dumps(self._described(name)).encode()
        headers = {"x-goog-hash": f"crc32c={self._described(name)['crc32c']}"}
        if blob.encoding == "gzip" and "gzip" not in request.headers["Accept-Encoding"]:
            return 200, {}, gzip.decompress(blob.data)
        return 200, headers | {"Content-Encoding": blob.encoding}, blob.data

    def _upload(self, request: Request) -> Answer:
        if request.query["uploadType"] == "multipart":
            boundary = request.body.partition(b"\r\n")[0]
            parts = request.body.split(b"\r\n" + boundary)[:2]
            about, data = (part.partition(b"\r\n\r\n")[2] for part in parts)
        elif request.command == "POST":
            self.parts[key := str(next(self.versions))] = request.body
            return 200, {"Location": f"{self.url}{request.path}&upload_id={key}"}, b""
        else:
            about = self.parts.pop(request.query["upload_id"])
            data = request.body
        found = json.loads(about)
        self.blobs[found["name"]] = Blob(data, next(self.versions), found.get("contentEncoding"))
        return 200, {}, json.dumps(self._described(found["name"])).encode()

    def _list(self, prefix: str, after: str) -> Answer:
        below = (re.match(f"{re.escape(prefix)}[^/]*/?", name) for name in list(self.blobs))
        names, token = self.page({match[0] for match in below if match}, after)
        found = {
            "items": [{"name": name} for name in names if not name.endswith("/")],
            "prefixes": [name for name in names if name.endswith("/")],
        }
        return 200, {}, json.dumps(found | ({"nextPageToken": token} if token else {})).encode()

    def _described(self, name: str) -> dict[str, Any]:
        data, version, encoding = self.blobs[name]
        crc = b64encode(google_crc32c.Checksum(data).digest()).decode()
        found = {"name": name, "size": str(len(data)), "generation": str(version), "crc32c": crc}
        return found | ({"contentEncoding": encoding} if encoding else {})


class Azure(Service):
    environment: dict[str, str] = {}

    @property
    def options(self) -> dict[str, Any]:
        key = b64encode(b"what the tests sign with").decode()
        connection = f"AccountName=tests;AccountKey={key};BlobEndpoint={self.url}/tests"
        return {"azure_container": "b", "connection_string": connection}

    def answer(self, request: Request) -> Answer:
        query = request.query
        name = request.route.removeprefix("/tests/b/")
        if query.get("comp") == "list":
            return self._list(query.get("prefix", ""), query.get("marker", ""))
        if query.get("comp") == "block":
            self.parts[f"{name}/{query['blockid']}"] = request.body
            return 201, {}, b""
        blob = self.blobs.get(name)
        if request.command == "PUT":
            if blob and request.headers["If-None-Match"] == "*":
                return 409, {"x-ms-error-code": "BlobAlreadyExists"}, b""
            encoding = request.headers["x-ms-blob-content-encoding"]
            data = request.body
            if query.get("comp") == "blocklist":
                blocks = re.findall(r"<Latest>(.*?)</Latest>", request.body.decode())
                data = b"".join(self.parts.pop(f"{name}/{block}") for block in blocks)
            self.blobs[name] = Blob(data, next(self.versions), encoding)
            return 201, {}, b""
        if not blob:
            return 404, {"x-ms-error-code": "BlobNotFound"}, b""
        if request.command == "DELETE":
            del self.blobs[name]
            return 202, {}, b""
        headers = {"x-ms-blob-type": "BlockBlob", "Content-Encoding": blob.encoding}
        if request.command == "HEAD":
            return 200, headers, blob.data
        first, last = map(int, re.findall(r"\d+", request.headers["x-ms-range"]))
        data = blob.data[first : last + 1]
        headers["Content-Range"] = f"bytes {first}-{first + len(data) - 1}/{len(blob.data)}"
        return 206, headers, data

    def _list(self, prefix: str, after: str) -> Answer:
        names, marker = self.page({n for n in list(self.blobs) if n.startswith(prefix)}, after)
        about = "<Properties><BlobType>BlockBlob</BlobType></Properties>"
        blobs = "".join(f"<Blob><Name>{escape(name)}</Name>{about}</Blob>" for name in names)
        text = (
            f'<EnumerationResults ContainerName="b"><Prefix>{escape(prefix)}</Prefix>'
            f"<Blobs>{blobs}</Blobs><NextMarker>{escape(marker)}</NextMarker></EnumerationResults>"
        )
        return 200, {"Content-Type": "application/xml"}, text.encode()
