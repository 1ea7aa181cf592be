"""`init` reads each file as its own tool does, and rejects a file that the tool cannot read."""

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.needs("git")]

CONTAINER = ["--yes", "--container", "--domain=example.com", "--backups=none", "--alerts=none"]
RULES = "db.sqlite3\r\nkey.json\r\n"


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        (".dockerignore", RULES.encode("utf-16"), "UTF-16"),
        (".gitignore", RULES.encode("utf-16"), "UTF-16"),
        # This is the result of `echo key.json >> .gitignore` in Windows PowerShell.
        ("mysite/.gitignore", b"*.pyc\n" + RULES.encode("utf-16-le"), "UTF-16"),
        (".gitignore", b"db.sqlite3\rkey.json\r", "CR alone"),
        ("Dockerfile", "FROM python\r\nRUN pip install .\r\n".encode("utf-16"), "UTF-16"),
    ],
    ids=["docker", "git", "appended", "CR", "Dockerfile"],
)
def test_file_that_git_or_docker_cannot_read_is_rejected(site, name, content, reason):
    (site.root / name).write_bytes(content)
    output = site.rejection(*CONTAINER)
    assert f"{site.root / name} " in output
    assert reason in output


def test_other_bytes_in_ignore_files_survive_a_rewrite(site):
    site.append("key.json", "{}")
    (site.root / ".gitignore").write_bytes(b"# caf\xe9\nkey.json\n")
    path = site.root / ".dockerignore"
    path.write_bytes(b"# caf\xe9\n")
    site.init(*CONTAINER)
    site.append(".gitignore", "*.pem")
    site.init("--yes")
    lines = path.read_bytes().splitlines()
    assert {b"# caf\xe9", b"**/key.json", b"**/*.pem"} <= set(lines)
    assert b"!key.json" not in lines


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_image_has_the_files_that_the_requirements_include(site, encoding):
    site.append("base.txt", "django")
    (site.root / "requirements.txt").write_text("-r base.txt\r\n", encoding)
    site.init(*CONTAINER)
    assert "COPY --chown=app . .\nRUN pip install" in (site.root / "Dockerfile").read_text()
