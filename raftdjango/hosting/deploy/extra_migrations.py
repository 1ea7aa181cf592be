"""Find the applied migrations that the code is missing, and the releases that can analyze them.

Not every unknown row in `django_migrations` is such an extra migration. Squashing leaves rows for
both the squashed migration and the migrations that it replaces, and the code needs only one of the
two. Any retained release can supply that relationship, even if the code no longer states it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.integration.migration_analysis.reports import to_json, to_set

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftdjango.integration.migration_analysis.reports import Catalog, Key, Keys, PendingReport


def find_extra(target: PendingReport, catalogs: Iterable[Catalog]) -> dict[str, set[Key]]:
    """Return the extra migrations of each database that has any."""
    squashes = [item for catalog in (target["catalog"], *catalogs) for item in catalog["squashes"]]
    ignored = _with_replaced(target["catalog"]["files"], squashes)
    ignored |= to_set(key for key, _ in squashes)
    return {
        alias: extra
        for alias, database in target["databases"].items()
        if (extra := to_set(database["applied"]) - ignored)
    }


def _with_replaced(files: Keys, squashes: list[tuple[list[str], Keys]]) -> set[Key]:
    keys = to_set(files)
    while True:
        replaced = [to_set(old) for (app, name), old in squashes if (app, name) in keys]
        if all(old <= keys for old in replaced):
            return keys
        keys.update(*replaced)


def assign(
    extra: dict[str, set[Key]], catalogs: Mapping[str, Catalog]
) -> Iterator[tuple[str, dict[str, Keys]]]:
    """Yield releases with the extra migrations for each to analyze, and remove those from `extra`.

    The release that has the most of them comes first. Usually, it has all of them.
    """

    def rank(name: str) -> tuple[int, int]:
        keys = [key for keys in _known_to(catalogs[name], extra).values() for key in keys]
        return len(keys), len(to_set(keys) & to_set(catalogs[name]["files"]))

    for _ in catalogs:
        name = max(catalogs, key=rank)
        known = _known_to(catalogs[name], extra)
        if not known:
            return
        for alias, keys in known.items():
            extra[alias] -= to_set(keys)
        yield name, known


def _known_to(catalog: Catalog, extra: Mapping[str, set[Key]]) -> dict[str, Keys]:
    known = _with_replaced(catalog["files"], catalog["squashes"])
    return {
        alias: to_json(keys & known)
        for alias, keys in extra.items()
        if alias in catalog["aliases"] and keys & known
    }


def latest_of(unknown: set[Key], target: PendingReport, alias: str) -> set[Key]:
    """Return the unknown migrations that were applied after all that the code has for their app.

    The others were most likely deleted on purpose, with their app or after they were squashed.
    """
    files = to_set(target["catalog"]["files"])
    apps = {app for app, _ in files}
    latest = set()
    for app, name in reversed(target["databases"][alias]["applied"]):
        if (app, name) in files:
            apps.discard(app)
        elif app in apps and (app, name) in unknown:
            latest.add((app, name))
    return latest
