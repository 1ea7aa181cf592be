"""The rules of `decide()` hold for every combination of facts."""

from itertools import product

import pytest

from raftdjango.formats.archive.missing_writes import Finding
from raftdjango.hosting.container.decision import CHECKING, WAIT_S, Action, Bucket, Facts, decide
from raftdjango.ops import archive_claim

DOMAIN = "www.example.com"
OWN = [DOMAIN]
OTHER = ["preview.example.com"]


def bucket(domains=(), data=(), *, has_site=False, is_own=False, is_silent=False):
    occupants = [
        {"setting": name, "location": "s3", "cluster": "ab", "last_write_ms": 0, "has_data": True}
        for name in data
    ]
    return Bucket(
        has_site=has_site,
        is_own=is_own,
        owner="ab" if domains and not is_own else "",
        owner_domains=list(domains),
        domain=DOMAIN,
        occupants=occupants,
        is_silent=is_silent,
    )


def decide_for(found, **facts):
    return decide(Facts(has_site=found.has_site, bucket=found, is_confirmed=True, **facts))


def test_only_an_empty_cluster_with_the_domain_restores_and_only_after_the_silence():
    flags = [False, True]
    cases = product([[], OWN, OTHER], [[], ["ARCHIVE"], ["BACKUPS"]], *[flags] * 3, ["", "PR."])
    for domains, data, has_site, is_own, is_silent, preview in cases:
        found = bucket(domains, data, has_site=has_site, is_own=is_own, is_silent=is_silent)
        decision = decide_for(found, preview=preview)
        is_abandoned = domains == OWN and is_silent and not preview
        should_restore = is_abandoned and data == ["ARCHIVE"] and not has_site
        assert (decision.action is Action.RESTORE) == should_restore
        assert decision.may_serve == has_site
        assert is_silent or not decision.awaits_operator, "a platform would stop the running site"
        assert decision.awaits_operator or not should_restore, "a platform would end the restore"
        if decision.action is Action.CLAIM:
            assert is_own or not (has_site and domains), "the archive may have better data"
            assert has_site or not data, "an empty site would start beside restorable data"
            assert is_own or is_abandoned or not (domains or data), "it is another site's"


@pytest.mark.parametrize(
    "found",
    [
        bucket(),
        bucket(has_site=True),
        bucket(OWN, is_own=True),
        bucket(OWN, ["ARCHIVE"], has_site=True, is_own=True),
    ],
    ids=["new", "moved", "second node", "shared by mistake"],
)
@pytest.mark.parametrize("preview", ["", "This is a preview."])
def test_a_site_keeps_its_own_location(found, preview):
    assert decide_for(found, preview=preview).action is Action.CLAIM


@pytest.mark.parametrize(
    ("found", "arguments"),
    [
        (bucket(OWN, ["ARCHIVE", "BACKUPS"]), "latest"),
        (bucket([], ["ARCHIVE"]), "latest --same-site"),
        (bucket(OWN, ["BACKUPS"]), "--run latest"),
    ],
)
def test_the_explanation_names_the_command(found, arguments, monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_SITE_OPTION", "")
    assert f": raftdjango restore {arguments}\n" in decide_for(found).reason


def test_a_site_that_started_empty_by_mistake_has_both_choices():
    found = bucket(OWN, ["ARCHIVE"], has_site=True)
    advice = decide_for(found).unclaimed
    assert f"{found.restore_command}\n" in advice
    assert decide_for(found, reclaim=advice.rpartition("=")[2]).action is Action.CLAIM


def test_missing_writes_are_explained_once_every_database_has_been_compared():
    facts = {"has_site": True, "missing_writes": [Finding("aa-1", 1, 1, 1, 0, 0, "aa-2")]}
    assert decide(Facts(**facts)).reason == CHECKING
    assert "--dismiss" in decide(Facts(**facts, is_confirmed=True)).reason
    assert "--dismiss" in decide(Facts(**facts, waited_s=WAIT_S)).reason


def test_code_that_does_not_fit_is_reported_only_for_current_data():
    assert decide(Facts(has_site=True, is_confirmed=True, misfit="Too old.")).reason == "Too old."
    assert not decide(Facts(has_site=True, is_superseded=True, misfit="Too old.")).is_misfit


def test_a_claim_is_only_for_its_bucket(settings):
    def claim_file(name):
        settings.STORAGES = {"archive": {"BACKEND": "s3", "OPTIONS": {"bucket_name": name}}}
        return archive_claim.claim_file()

    settings.ALLOWED_HOSTS = OWN
    settings.RAFTDJANGO = {"ARCHIVE": "archive"}
    assert claim_file("first") == claim_file("first") != claim_file("second")
