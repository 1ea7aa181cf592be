"""Which machines are admitted. `test_changes.py` tests joining in a simulated cluster."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdjango.formats.entries import FORMAT_VERSION, MEMBERS_FORMAT_VERSION, MemberRole
from raftdjango.formats.system_tables.members import MemberRow
from raftdjango.node.members.admission import (
    RULES,
    AdmissionCase,
    AdmissionOutcome,
    Applicant,
    ClusterView,
    Probe,
    decide,
    role_for,
)

APPLICANT = Applicant(
    name="n3",
    incarnation=b"new!",
    url="http://new",
    format_version=FORMAT_VERSION,
    wants_to_observe=False,
    is_self_joining=False,
    former_incarnation=b"",
)
CLUSTER = ClusterView(
    has_formed=True,
    format_version=FORMAT_VERSION,
    has_leader=True,
    has_caught_up=True,
    split_brain="",
    has_outdated_addresses=False,
    voter_ids=frozenset({"n1", "n2"}),
    removed_ids=frozenset(),
    live_ids=frozenset({"n1", "n2"}),
    existing_member=None,
    is_expected=False,
    is_initial_member=False,
    has_same_nodes=True,
    snapshot_index=0,
)
NEW_ID = APPLICANT.member_id
MEMBER = MemberRow("n3", "http://n3", b"old!")
LEAVING = replace(MEMBER, role=MemberRole.LEAVING)
OBSERVER = replace(MEMBER, role=MemberRole.OBSERVER)
ADMITTED_BEFORE = MemberRow(NEW_ID, "http://new", b"new!")
STRANGER = MemberRow("n3@other", "http://n3", b"other")
PASSED = Probe(MEMBER, failure=None)
FAILED = Probe(MEMBER, failure="Connection refused.")

REJOINING = replace(APPLICANT, former_incarnation=b"old!")
SELF_JOINING = replace(APPLICANT, is_self_joining=True)
LOW_FORMAT_VERSION = replace(APPLICANT, format_version=FORMAT_VERSION - 1)


def case(applicant=APPLICANT, probe=None, **cluster):
    return AdmissionCase(applicant, replace(CLUSTER, **cluster), probe)


def first_member(applicant=APPLICANT, probe=None, **cluster):
    return case(applicant, probe, is_initial_member=True, existing_member=MEMBER, **cluster)


ADMITTED = {
    "a new name": case(),
    "a new name without --join": case(SELF_JOINING),
    "a new name with other NODES": case(has_same_nodes=False),
    "a removed name with --join": case(removed_ids={"n3"}),
    "a leaving member's name with --join": case(existing_member=LEAVING),
    "a removed name that is expected": case(SELF_JOINING, removed_ids={"n3"}, is_expected=True),
    "an expected machine without a leader": case(is_expected=True, has_leader=False),
    "an expected replacement": case(existing_member=MEMBER, is_expected=True),
    "a replacement at the member's address": case(probe=PASSED, existing_member=MEMBER),
    "a rejoining member": case(REJOINING, PASSED, existing_member=MEMBER),
    "a rejoining member during an election": case(
        REJOINING, PASSED, existing_member=MEMBER, has_leader=False
    ),
    "a repeated request": case(
        existing_member=ADMITTED_BEFORE, is_expected=True, live_ids={NEW_ID}
    ),
    "a repeated request to rejoin": case(
        REJOINING, existing_member=ADMITTED_BEFORE, is_expected=True
    ),
}

# Each row has the inputs, the rule that must decide, and part of that rule's message.
REJECTED = [
    (
        first_member(LOW_FORMAT_VERSION, snapshot_index=9),
        "first_member_format_version_too_low",
        f"up to {FORMAT_VERSION - 1}",
    ),
    (first_member(probe=FAILED, has_same_nodes=False), "first_member_not_at_address", "replace n3"),
    (case(has_formed=False, format_version=1), "no_cluster", "does not belong to a cluster"),
    (case(split_brain="there are {two}"), "split_brain", "there are {two}"),
    (
        case(format_version=MEMBERS_FORMAT_VERSION - 1),
        "cluster_format_version_too_low",
        f"requires version {MEMBERS_FORMAT_VERSION}",
    ),
    (
        case(LOW_FORMAT_VERSION, is_expected=True),
        "format_version_too_low",
        f"up to {FORMAT_VERSION - 1}",
    ),
    (case(has_outdated_addresses=True), "outdated_addresses", "addresses have changed"),
    (case(removed_ids={NEW_ID}, is_expected=True), "incarnation_removed", "set-aside --all"),
    (case(voter_ids={NEW_ID}, is_expected=True), "voter_without_log", "has lost its log"),
    (
        case(REJOINING, existing_member=MEMBER, live_ids={"n3"}),
        "former_incarnation_live",
        "stopped responding",
    ),
    (case(existing_member=MEMBER, live_ids={"n3"}), "namesake_live", "running at http://n3"),
    (case(existing_member=MEMBER, live_ids={"n3"}, is_expected=True), "namesake_live", "NODE_ID"),
    (case(probe=PASSED, existing_member=MEMBER, live_ids={"n3"}), "namesake_live", "NODE_ID"),
    (
        case(REJOINING, existing_member=MEMBER, has_caught_up=False),
        "rejoin_not_caught_up",
        "a leader",
    ),
    (case(REJOINING), "rejoin_no_longer_member", "n3 was removed"),
    (case(REJOINING, existing_member=LEAVING), "rejoin_no_longer_member", "n3 was removed"),
    (case(REJOINING, existing_member=STRANGER), "rejoin_no_longer_member", "another machine"),
    (case(has_leader=False), "unannounced_without_leader", "no leader"),
    (case(has_caught_up=False), "unannounced_without_leader", "no leader"),
    (case(SELF_JOINING, removed_ids={"n3@00"}), "self_join_after_removal", "add n3 http://new"),
    (case(SELF_JOINING, existing_member=LEAVING), "self_join_after_removal", "add n3 http://new"),
    (case(probe=PASSED, existing_member=STRANGER), "namesake_changed", "n3 changed"),
    (case(REJOINING, FAILED, existing_member=MEMBER), "rejoin_by_clone", "running at http://n3"),
    (
        case(probe=FAILED, existing_member=MEMBER),
        "not_at_address",
        "http://n3. Connection refused.",
    ),
]

OTHER_OUTCOMES = [
    (first_member(), "first_member_uses_log", AdmissionOutcome.USE_LOG),
    (first_member(REJOINING, snapshot_index=9), "first_member_uses_log", AdmissionOutcome.USE_LOG),
    (first_member(snapshot_index=9), "first_member_uses_snapshot", AdmissionOutcome.USE_SNAPSHOT),
    (first_member(has_same_nodes=False), "first_member_has_other_nodes", AdmissionOutcome.PROBE),
    (
        first_member(probe=PASSED, has_same_nodes=False),
        "first_member_uses_snapshot",
        AdmissionOutcome.USE_SNAPSHOT,
    ),
    (case(existing_member=MEMBER), "name_in_use", AdmissionOutcome.PROBE),
    (case(REJOINING, existing_member=MEMBER), "name_in_use", AdmissionOutcome.PROBE),
]


@pytest.mark.parametrize("fields", ADMITTED.values(), ids=ADMITTED)
def test_eligible_applicant_is_admitted(fields):
    assert decide(fields).outcome is AdmissionOutcome.ADMIT


@pytest.mark.parametrize(("fields", "rule", "text"), REJECTED, ids=[row[1] for row in REJECTED])
def test_ineligible_applicant_is_rejected_by_expected_rule(fields, rule, text):
    decision = decide(fields)
    assert (decision.rule, decision.outcome) == (rule, AdmissionOutcome.REJECT)
    assert text in decision.message


@pytest.mark.parametrize(
    ("fields", "rule", "outcome"), OTHER_OUTCOMES, ids=[row[1] for row in OTHER_OUTCOMES]
)
def test_applicant_is_probed_or_told_to_use_log_or_snapshot(fields, rule, outcome):
    decision = decide(fields)
    assert (decision.rule, decision.outcome) == (rule, outcome)


def test_every_rule_has_a_test_case():
    tested = {rule for _, rule, _ in REJECTED + OTHER_OUTCOMES} | {"admitted"}
    assert sorted(tested) == sorted(rule.name for rule in RULES)


@pytest.mark.parametrize(
    ("applicant", "existing_member", "role"),
    [
        (APPLICANT, None, MemberRole.UNCHANGED),
        (APPLICANT, MEMBER, MemberRole.UNCHANGED),
        (APPLICANT, OBSERVER, MemberRole.OBSERVER),
        (replace(APPLICANT, wants_to_observe=True), MEMBER, MemberRole.OBSERVER),
        (replace(REJOINING, wants_to_observe=True), MEMBER, MemberRole.VOTER),
    ],
)
def test_role_depends_on_request_and_former_member(applicant, existing_member, role):
    assert role_for(applicant, existing_member) is role
