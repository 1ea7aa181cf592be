"""Pack this package into a zip archive, from which Python can import it."""

from __future__ import annotations

import io
import zipfile
from importlib.resources import files


def pack(main_script: str = "") -> bytes:
    """Return an archive with the package `remote`. Running the archive runs `main_script`."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("__main__.py", main_script)
        for file in files(__package__).iterdir():
            if file.name.endswith(".py"):
                archive.writestr(f"remote/{file.name}", file.read_bytes())
    return buffer.getvalue()
