"""Decodes a project's text files as their own tools do, and never replaces a byte."""

from __future__ import annotations

import codecs
import io
import tokenize
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from pathlib import Path

UTF_16 = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}


def read_text(path: Path) -> str:
    """Return the text of a UTF-8 file. Raise `OperationAborted` if it cannot be read."""
    try:
        return decode(path.read_bytes(), path).replace("\r\n", "\n").replace("\r", "\n")
    except OSError as error:
        raise OperationAborted(
            f"Could not read {path}: {error.strerror}. Check its path and its permissions."
        ) from None


def decode(content: bytes, path: Path, encoding: str = "utf-8-sig", errors: str = "strict") -> str:
    """Return the text of a file, or raise `OperationAborted` with the reason."""
    try:
        text = content.decode(encoding, errors)
    except UnicodeDecodeError as error:
        if b"\0" in content:
            raise _utf_16_error(path) from None
        line = error.object.count(b"\n", 0, error.start) + 1
        raise _error(f"Line {line} of {path} is not valid {error.encoding.upper()}.") from None
    if "\0" in text:
        raise _utf_16_error(path)
    return text


def decode_for_git_or_docker(content: bytes, path: Path) -> str:
    """Decode an ignore file or a Dockerfile. Both tools accept any bytes, so all are preserved."""
    text = decode(content, path, errors="surrogateescape")
    if "\r" in text.strip() and "\n" not in text:
        raise OperationAborted(
            f"The lines of {path} end with CR alone, so Git and Docker read them as one line. Save "
            "the file with LF line endings, and run this command again."
        )
    return text


def declared_encoding(content: bytes) -> str:
    """Return the encoding of a module or a requirements file. It keeps any byte order mark."""
    with suppress(SyntaxError):
        return tokenize.detect_encoding(io.BytesIO(content).readline)[0].removesuffix("-sig")
    # `pip freeze > requirements.txt` writes UTF-16 in Windows PowerShell.
    return UTF_16.get(content[:2], "utf-8")


def _utf_16_error(path: Path) -> OperationAborted:
    return _error(
        f"{path} contains NUL bytes, so it is probably wholly or partly encoded as UTF-16. "
        "Windows PowerShell writes that encoding with '>' and '>>'."
    )


def _error(problem: str) -> OperationAborted:
    return OperationAborted(f"{problem} Save the file as UTF-8, and run this command again.")
