import os
import subprocess
import tarfile

import pytest

from raftdjango.hosting.deploy import source
from raftdjango.ops.errors import OperationAborted

pytestmark = pytest.mark.extended


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    project = tmp_path / "my répo" / "site"
    project.mkdir(parents=True)
    (project / "manage.py").touch()
    (project / "requirements.txt").touch()
    (project / ".gitignore").write_text(".env\nbuilt/\n")
    subprocess.run(["git", "init", "--quiet"], cwd=project.parent, check=True)
    monkeypatch.setattr("sys.argv", [str(project / "manage.py")])
    checkout = source.find_checkout()
    checkout.git("add", ".")
    return checkout


def list_files(checkout, include=()):
    return source.list_files(checkout, include=include)


def names(checkout, include=()):
    return {path.name for path in list_files(checkout, include)}


def test_archive_preserves_names_modes_and_links(checkout, tmp_path):
    name = "-100% \"é\" 'x'\n.sh"
    (checkout.root / name).write_text("echo")
    (checkout.root / name).chmod(0o700)
    (checkout.root / "link").symlink_to("site")
    checkout.git("add", ".")
    source.write_archive(checkout, list_files(checkout), tmp_path / "code.tar.gz")
    with tarfile.open(tmp_path / "code.tar.gz") as archive:
        assert archive.extractfile(name).read() == b"echo"
        assert archive.getmember(name).mode == 0o755
        assert archive.getmember("link").linkname == "site"


def test_digest_depends_on_contents_only(checkout, tmp_path):
    paths = list_files(checkout)
    digest = source.write_archive(checkout, paths, tmp_path / "code")
    os.utime(paths[0], (1, 1))
    paths[0].chmod(0o600)
    assert source.write_archive(checkout, paths, tmp_path / "code") == digest
    paths[0].write_text("changed")
    assert source.write_archive(checkout, paths, tmp_path / "code") != digest


def test_ignored_files_are_uploaded_only_if_included(checkout):
    (checkout.project_directory / ".env").touch()
    (checkout.project_directory / "built").mkdir()
    (checkout.project_directory / "built/app.js").touch()
    assert names(checkout, ["built"]) - names(checkout) == {"app.js"}
    assert ".env" not in names(checkout)
    with pytest.raises(OperationAborted, match="INCLUDE"):
        names(checkout, ["../.."])


def test_untracked_file_must_be_added(checkout):
    (checkout.project_directory / "0002_migration.py").touch()
    with pytest.raises(OperationAborted, match=r"0002_migration\.py.*git add"):
        names(checkout)
    checkout.git("add", ".")
    assert "0002_migration.py" in names(checkout)


def commit(checkout):
    checkout.git("-c", "user.name=A", "-c", "user.email=a@example.com", "commit", "-m", "First")


def test_describes_the_commit(checkout):
    assert checkout.describe() == "uncommitted files"
    commit(checkout)
    (checkout.project_directory / "manage.py").write_text("changed")
    assert checkout.describe().endswith("with uncommitted changes")


def test_submodule_must_be_checked_out(checkout, tmp_path):
    library = source.Checkout(tmp_path / "library", tmp_path / "library")
    library.root.mkdir()
    (library.root / "theme.css").touch()
    library.git("init")
    library.git("add", ".")
    commit(library)
    checkout.git("-c", "protocol.file.allow=always", "submodule", "add", str(library.root), "theme")
    checkout.git("submodule", "deinit", "--force", "theme")
    with pytest.raises(OperationAborted, match=r"theme.*git submodule update --init --recursive"):
        names(checkout)
    checkout.git("submodule", "update", "--init", "--recursive")
    assert "theme.css" in names(checkout)


def check(checkout):
    warnings = []
    source.check_files(checkout, list_files(checkout), warnings.append)
    return warnings


def unpack(checkout, tmp_path, include=()):
    """Pack the checkout, and return a directory with the archive's contents."""
    source.write_archive(checkout, list_files(checkout, include), tmp_path / "code.tar.gz")
    release = tmp_path / "release"
    release.mkdir()
    subprocess.run(["tar", "-xzpf", "../code.tar.gz"], cwd=release, check=True)
    return release


@pytest.mark.parametrize(("local", "deployed"), [(0o600, 0o640), (0o700, 0o750), (0o664, 0o644)])
def test_included_file_stays_private(checkout, tmp_path, local, deployed):
    (checkout.project_directory / ".env").touch()
    (checkout.project_directory / ".env").chmod(local)
    checkout.project_directory.chmod(0o755)
    assert (unpack(checkout, tmp_path, [".env"]) / "site/.env").stat().st_mode & 0o777 == deployed


def test_included_file_in_a_private_directory_stays_private(checkout, tmp_path):
    key = checkout.project_directory / "built/keys/key.pem"
    key.parent.mkdir(parents=True)
    key.touch()
    key.chmod(0o644)
    key.parents[1].chmod(0o700)
    release = unpack(checkout, tmp_path, ["built"])
    assert (release / "site/built/keys/key.pem").stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("target", ["../../x", "{root}/site", "../../my répo/site", "up/../x"])
def test_link_that_leaves_the_repository_causes_a_warning(checkout, tmp_path, target):
    (checkout.project_directory / "up").symlink_to("..")
    link = checkout.project_directory / "theme"
    link.symlink_to(target.format(root=checkout.root))
    checkout.git("add", ".")
    assert "site/theme is a symbolic link" in check(checkout)[0]
    assert (unpack(checkout, tmp_path) / "site/theme").readlink() == link.readlink()
    link.unlink()
    link.symlink_to("../site")
    assert not check(checkout)


@pytest.mark.needs("git-lfs")
def test_lfs_file_must_be_downloaded(checkout, tmp_path):
    checkout.git("lfs", "install", "--local")
    checkout.git("lfs", "track", "*.png")
    (checkout.root / "logo.png").write_text("pixels")
    checkout.git("add", ".")
    commit(checkout)
    clone = source.Checkout(tmp_path / "clone", tmp_path / "clone/site")
    checkout.git("clone", checkout.root.as_uri(), str(clone.root))
    with pytest.raises(OperationAborted, match=r"logo\.png is a Git LFS pointer") as error:
        check(clone)
    subprocess.run(["sh", "-c", str(error.value).rpartition(": ")[2]], cwd=clone.root, check=True)
    assert not check(clone)
    assert (unpack(clone, tmp_path) / "logo.png").read_text() == "pixels"
