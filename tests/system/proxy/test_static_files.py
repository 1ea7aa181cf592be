"""The proxy serves the static files of several releases, and nothing else from the disk."""

import gzip
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

pytestmark = pytest.mark.needs("caddy")

NAMES = ["site.css", "css/site.0123456789ab.css", "é 100%.css", "a?[b]*.css", "{env.HOME}.css"]


@pytest.mark.parametrize("url", ["/static/", "/", "/my shop (é)/{env.HOME}+/"])
def test_the_first_directory_that_has_a_file_serves_it(start, directory, url):
    current = directory / 'current "é" $HOME'
    older = directory / "older"
    (older / "css").mkdir(parents=True)
    for name in NAMES:
        (older / name).write_text(name)
    (directory / "secret").write_text("secret")
    (n1,) = start(1, static_url=url, static_directories=[str(current), str(older)])
    prefix = quote(url)
    for name in NAMES:
        response = n1.request(f"{prefix}{quote(name)}?v=1")
        assert (response.status, response.body.decode()) == (200, name)
        assert response.headers.get_content_type() == "text/css"
        assert ("immutable" in response.headers["Cache-Control"]) == ("0123" in name)

    current.mkdir()
    (current / "site.css").write_text("new")
    (current / "site.css.gz").write_bytes(gzip.compress(b"new"))
    assert n1.request(f"{prefix}site.css").body == b"new"
    response = n1.request(f"{prefix}site.css", headers={"Accept-Encoding": "gzip"})
    assert gzip.decompress(response.body) == b"new"

    for name in ("", "css", "css/", "missing.css", "../secret", "%2e%2e/secret", "s%2A.css"):
        assert n1.echo(prefix + name)["path"] == prefix + name
    assert n1.echo(f"{prefix}site.css", body="")["method"] == "POST"


def test_a_file_stays_available_while_a_deploy_changes_the_links(start, directory):
    for release in ("old", "new"):
        (directory / release).mkdir()
    (directory / "old" / "old.css").write_text("old")
    (n1,) = start(1, static_directories=[str(directory / "current"), str(directory / "old")])

    with ThreadPoolExecutor(4) as pool:
        responses = [pool.submit(n1.request, "/static/old.css") for _ in range(500)]
        while not responses[-1].done():
            for release in ("old", "new"):
                (directory / "link").symlink_to(release)
                (directory / "link").replace(directory / "current")

    assert {response.result().body for response in responses} == {b"old"}
