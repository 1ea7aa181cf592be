"""The reference describes every setting, with its default."""

from __future__ import annotations

import re
from dataclasses import fields

from raftdjango import conf
from tests import ROOT

DOCS = ROOT / "docs"


def sections(page: str, level: str = "###") -> dict[str, str]:
    """Map each heading that is a single name in backticks to the text below it."""
    parts = re.split(rf"^{level} `([^`]+)`$", (DOCS / page).read_text(), flags=re.MULTILINE)
    names, texts = parts[1::2], parts[2::2]
    assert len(names) == len(set(names))
    return dict(zip(names, texts, strict=True))


def test_every_setting_is_documented() -> None:
    assert sorted(sections("ref/settings.md")) == sorted(conf.KEYS)


def test_documented_defaults_match_the_settings() -> None:
    found = sections("ref/settings.md")
    for field in fields(conf.Settings):
        if isinstance(field.default, int | float):
            assert f"Default: `{field.default}`" in found[field.name.upper()], field.name
