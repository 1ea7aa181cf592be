"""Build the wheels that a project keeps in `vendor/`.

raftdjango is not on PyPI, so a requirement that only named it would install whatever someone else
publishes under that name. Its wheel is built from the running code, because the directory that it
was installed from may no longer exist.

django-celery-beat 2.9.0 works with Django 6.1, but declares `Django<6.1`. pip cannot override a
declared bound, so such projects get a wheel without the bound. Unlike `--no-deps`, that wheel works
with every installer and needs no extra step from teammates or from the deploy.
"""

import base64
import csv
import hashlib
import io
import re
import tempfile
import zipfile
from collections.abc import Callable
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from packaging.version import Version

import raftdjango
from raftdjango.init.requirements import environment
from raftdjango.init.requirements.plan import RequirementsError
from raftdjango.utils.files import durable
from raftdjango.utils.manual.pages import PACKAGED_DIRECTORY, page_files

COMMAND = "python -m raftdjango.init.requirements"
BEAT_RELEASE = "2.9.0"
BEAT_DJANGO_LIMIT = (6, 1)
WHEEL_FILE = (
    b"Wheel-Version: 1.0\nGenerator: raftdjango\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
)

Files = dict[str, bytes]


@dataclass(frozen=True)
class Wheel:
    name: str
    version: str
    reason: str
    collect: Callable[[Path], tuple[Files, Files]]
    """Returns the files of the packages and of `.dist-info`, given the project's directory."""

    @property
    def stem(self) -> str:
        return f"{self.name.replace('-', '_')}-{self.version}"

    @property
    def path(self) -> str:
        return f"./vendor/{self.stem}-py3-none-any.whl"

    def write(self, directory: Path) -> None:
        """Create the wheel, unless it exists: a lock file may contain its hash."""
        path = directory / self.path
        if path.exists():
            return
        try:
            content = self._pack(*self.collect(directory))
            durable.make_directory(path.parent, 0o777)
            durable.create_file(path, content, 0o644)
        except OSError as error:
            raise RequirementsError(
                f"Could not write {path}: {error}. Fix the problem, and run this command again."
            ) from None

    def _pack(self, code: Files, info: Files) -> bytes:
        version = f"Version: {self.version}".encode()
        info["METADATA"] = re.sub(rb"(?m)^Version: .*", version, info["METADATA"], count=1)
        info["WHEEL"] = WHEEL_FILE
        files = code | {f"{self.stem}.dist-info/{name}": data for name, data in info.items()}
        record = f"{self.stem}.dist-info/RECORD"
        files[record] = _record(files, record)
        output = io.BytesIO()
        with zipfile.ZipFile(output, "w") as archive:
            for name, data in files.items():
                entry = zipfile.ZipInfo(name)  # Its fixed date makes the wheel reproducible.
                entry.external_attr = 0o100644 << 16
                archive.writestr(entry, data, zipfile.ZIP_DEFLATED)
        return output.getvalue()


def _record(files: Files, record_name: str) -> bytes:
    output = io.StringIO()
    writer = csv.writer(output, lineterminator="\n")
    for name, data in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=")
        writer.writerow([name, f"sha256={digest.decode()}", len(data)])
    writer.writerow([record_name, "", ""])
    return output.getvalue().encode()


def _read_package(directory: Path) -> Files:
    paths = {path.relative_to(directory.parent).as_posix(): path for path in directory.rglob("*")}
    return {
        name: path.read_bytes()
        for name, path in sorted(paths.items())
        if path.is_file() and "/__pycache__/" not in name and "/." not in name
    }


def _read_info(package: metadata.Distribution) -> Files:
    licenses = package.metadata.get_all("License-File", [])
    names = ["entry_points.txt", *licenses, *(f"licenses/{name}" for name in licenses)]
    texts = {name: package.read_text(name) for name in names}
    # An editable installation may be described by an `.egg-info` directory.
    texts["METADATA"] = package.read_text("METADATA") or package.read_text("PKG-INFO")
    return {name: text.encode() for name, text in texts.items() if text}


def _collect_raftdjango(directory: Path) -> tuple[Files, Files]:
    package = Path(raftdjango.__file__).parent
    code = _read_package(package.with_name("raftcore")) | _read_package(package)
    # In an editable installation, the manual is outside the package.
    for page, path in page_files().items():
        code[f"{PACKAGED_DIRECTORY}/{page}.md"] = path.read_bytes()
    return code, _read_info(metadata.distribution("raftdjango"))


def _collect_beat(directory: Path) -> tuple[Files, Files]:
    with tempfile.TemporaryDirectory() as target:
        release = f"django-celery-beat=={BEAT_RELEASE}"
        environment.install(["--no-deps", "--target", target, release], directory)
        (package,) = metadata.distributions(path=[target])
        code = _read_package(Path(target, "django_celery_beat"))
        info = _read_info(package)
    info["METADATA"] = re.sub(rb"(?m)^(Requires-Dist: Django)<[\d.]+,", rb"\1", info["METADATA"])
    return code, info


RAFTDJANGO = Wheel(
    "raftdjango", raftdjango.__version__, "raftdjango is not on PyPI.", _collect_raftdjango
)
BEAT = Wheel(
    "django-celery-beat",
    f"{BEAT_RELEASE}+raftdjango",
    f"django-celery-beat {BEAT_RELEASE} declares that it needs a Django version older than yours. "
    "This wheel has the same code without that limit.",
    _collect_beat,
)


def required(*, celery: bool) -> list[Wheel]:
    if celery and _beat_excludes_django():
        return [RAFTDJANGO, BEAT]
    return [RAFTDJANGO]


def _beat_excludes_django() -> bool:
    # A developer who has installed a later release has no use for our wheel.
    installed = Version(environment.installed_version(BEAT.name) or BEAT_RELEASE)
    if installed.release > Version(BEAT_RELEASE).release:
        return False
    return Version(environment.django_version()).release >= BEAT_DJANGO_LIMIT
