"""Signatures cover every field, and no request is accepted twice."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdjango.node.link.signing import (
    REPLAY_WINDOW_SIZE,
    REPLAY_WINDOWS_MAX,
    InvalidSignature,
    PeerIdentity,
    ReplayWindow,
    Signer,
    StaleBoot,
)

PATH = "/raft/v1/default/messages"
BODY = b"a batch"
N1 = PeerIdentity("n1", cluster=b"c" * 16, nodes_digest=b"f" * 16, incarnation=b"i" * 16)
N2 = replace(N1, node_id="n2", incarnation=b"j" * 16)


def signer(node_id: str, secret: str = "secret", *fallbacks: str, group: str = "default") -> Signer:
    return Signer(group, node_id, secret, fallbacks)


def request(sender: Signer, receiver: Signer, *, body: bytes = BODY, identity: PeerIdentity = N1):
    return sender.sign_request(
        "POST", PATH, body, sender=identity, receiver="n2", boot=receiver.boot
    )


def rejection_code(call, *args, **options) -> str:
    with pytest.raises(InvalidSignature) as caught:
        call(*args, **options)
    return caught.value.code


def test_verified_request_identifies_its_sender() -> None:
    n1, n2 = signer("n1"), signer("n2")
    header, sent = request(n1, n2)
    assert n2.verify_request("POST", PATH, header, BODY) == sent
    assert sent.sender == N1


@pytest.mark.parametrize("header", ["", "Basic YTpi", "Raft 1 n1", "Raft 1 " + "x " * 9 + "y"])
def test_missing_or_malformed_header_is_rejected_as_unsigned(header: str) -> None:
    assert rejection_code(signer("n2").verify_request, "POST", PATH, header, BODY) == "unsigned"


def test_header_without_mac_is_rejected_as_unsigned() -> None:
    n1, n2 = signer("n1"), signer("n2")
    header, _ = request(n1, n2)
    stripped = header.rpartition(" ")[0] + " -"
    assert rejection_code(n2.verify_request, "POST", PATH, stripped, BODY) == "unsigned"


def test_replayed_request_is_rejected() -> None:
    n1, n2 = signer("n1"), signer("n2")
    header, _ = request(n1, n2)
    n2.verify_request("POST", PATH, header, BODY)
    assert rejection_code(n2.verify_request, "POST", PATH, header, BODY) == "replayed"


def test_reordered_requests_are_each_accepted_once() -> None:
    n1, n2 = signer("n1"), signer("n2")
    headers = [request(n1, n2)[0] for _ in range(5)]
    for header in (headers[2], headers[0], headers[4], headers[1], headers[3]):
        n2.verify_request("POST", PATH, header, BODY)
    for header in headers:
        assert rejection_code(n2.verify_request, "POST", PATH, header, BODY) == "replayed"


def test_signature_covers_path_method_body_and_group() -> None:
    n1, n2 = signer("n1"), signer("n2")
    header, _ = request(n1, n2)
    bad = "bad_signature"
    assert rejection_code(n2.verify_request, "GET", PATH, header, BODY) == bad
    assert rejection_code(n2.verify_request, "POST", PATH + "/", header, BODY) == bad
    assert rejection_code(n2.verify_request, "POST", PATH, header, BODY + b"!") == bad
    other = signer("n2", group="other")
    other.boot = n2.boot
    assert rejection_code(other.verify_request, "POST", PATH, header, BODY) == bad


@pytest.mark.parametrize("field", range(2, 12))
def test_every_field_of_the_header_is_signed(field: int) -> None:
    n1, n2 = signer("n1"), signer("n2")
    parts = request(n1, n2)[0].split(" ")
    parts[field] = {2: "n9", 3: "n9", 10: "77"}.get(field, "00" * 16)
    code = rejection_code(n2.verify_request, "POST", PATH, " ".join(parts), BODY)
    assert code == ("wrong_receiver" if field == 3 else "bad_signature")


def test_request_signed_with_another_secret_is_rejected() -> None:
    n1, n2 = signer("n1", "theirs"), signer("n2", "ours")
    header, _ = request(n1, n2)
    assert rejection_code(n2.verify_request, "POST", PATH, header, BODY) == "bad_signature"


def test_request_is_rejected_if_only_one_side_has_a_secret() -> None:
    with_one = signer("n1")
    without = signer("n2", "")
    header, _ = request(with_one, without)
    assert rejection_code(without.verify_request, "POST", PATH, header, BODY) == "no_secret"
    with_one = signer("n2")
    without = signer("n1", "")
    header, _ = request(without, with_one)
    assert rejection_code(with_one.verify_request, "POST", PATH, header, BODY) == "unsigned"


def test_without_secrets_headers_travel_unsigned() -> None:
    n1, n2 = signer("n1", ""), signer("n2", "")
    header, sent = request(n1, n2)
    assert header.endswith(" -")
    assert n2.verify_request("POST", PATH, header, BODY) == sent


def test_a_fallback_verifies_but_never_signs() -> None:
    old = signer("n1", "old")
    changing = signer("n2", "new", "old")
    new = signer("n1", "new")
    header, sent = request(old, changing)
    assert changing.verify_request("POST", PATH, header, BODY) == sent
    answer = changing.sign_response(200, PATH, b"", request=sent, sender=N2)
    assert (
        rejection_code(old.verify_response, 200, PATH, answer, b"", request=sent) == "bad_signature"
    )
    header, sent = request(new, changing)
    changing.verify_request("POST", PATH, header, BODY)
    answer = changing.sign_response(200, PATH, b"", request=sent, sender=N2)
    assert new.verify_response(200, PATH, answer, b"", request=sent).sender == N2


def test_request_signed_for_earlier_boot_is_stale() -> None:
    n1 = signer("n1")
    before = signer("n2")
    after = signer("n2")
    header, _ = request(n1, before)
    with pytest.raises(StaleBoot):
        after.verify_request("POST", PATH, header, BODY)
    header, _ = request(n1, after)
    after.verify_request("POST", PATH, header, BODY)


def test_forged_stale_request_is_rejected_as_bad_signature() -> None:
    n1, n2 = signer("n1", "theirs"), signer("n2")
    header, _ = n1.sign_request("POST", PATH, BODY, sender=N1, receiver="n2", boot=b"")
    assert rejection_code(n2.verify_request, "POST", PATH, header, BODY) == "bad_signature"


def test_replay_is_still_rejected_after_sender_restarts() -> None:
    before = signer("n1")
    after = signer("n1")
    n2 = signer("n2")
    old, _ = request(before, n2)
    n2.verify_request("POST", PATH, old, BODY)
    n2.verify_request("POST", PATH, request(after, n2)[0], BODY)
    assert rejection_code(n2.verify_request, "POST", PATH, old, BODY) == "replayed"


def test_no_window_is_ever_forgotten_while_its_requests_could_be_replayed() -> None:
    n2 = signer("n2")
    first, _ = request(signer("n1"), n2)
    n2.verify_request("POST", PATH, first, BODY)
    for _ in range(REPLAY_WINDOWS_MAX - 1):
        n2.verify_request("POST", PATH, request(signer("n1"), n2)[0], BODY)
    with pytest.raises(StaleBoot):
        n2.verify_request("POST", PATH, request(signer("n1"), n2)[0], BODY)
    with pytest.raises(StaleBoot):
        n2.verify_request("POST", PATH, first, BODY)
    n2.verify_request("POST", PATH, request(signer("n1"), n2)[0], BODY)


def answered(n1: Signer, n2: Signer, *, identity: PeerIdentity = N2):
    _, sent = request(n1, n2)
    return sent, n2.sign_response(200, PATH, b"reply", request=sent, sender=identity)


def test_an_answer_belongs_to_its_request() -> None:
    n1, n2 = signer("n1"), signer("n2")
    sent, answer = answered(n1, n2)
    assert n1.verify_response(200, PATH, answer, b"reply", request=sent).boot == n2.boot
    other, _ = answered(n1, n2)
    assert (
        rejection_code(n1.verify_response, 200, PATH, answer, b"reply", request=other)
        == "wrong_answer"
    )


def test_spoofed_response_is_rejected() -> None:
    n1, n2 = signer("n1"), signer("n2")
    sent, answer = answered(n1, n2)
    assert (
        rejection_code(n1.verify_response, 403, PATH, answer, b"reply", request=sent)
        == "bad_signature"
    )
    assert (
        rejection_code(n1.verify_response, 200, PATH, answer, b"other", request=sent)
        == "bad_signature"
    )
    sent, answer = answered(n1, signer("n2", "theirs"))
    assert (
        rejection_code(n1.verify_response, 200, PATH, answer, b"reply", request=sent)
        == "bad_signature"
    )
    sent, answer = answered(n1, signer("n3"), identity=replace(N2, node_id="n3"))
    assert (
        rejection_code(n1.verify_response, 200, PATH, answer, b"reply", request=sent)
        == "wrong_answer"
    )


def test_request_signature_is_not_valid_for_a_response() -> None:
    n1, n2 = signer("n1"), signer("n2")
    _, sent = request(n1, n2)
    echoed, _ = n2.sign_request("POST", PATH, b"reply", sender=N2, receiver="n1", boot=n1.boot)
    assert (
        rejection_code(n1.verify_response, 200, PATH, echoed, b"reply", request=sent)
        == "bad_signature"
    )


def test_response_to_callers_earlier_boot_is_rejected() -> None:
    before = signer("n1")
    after = signer("n1")
    n2 = signer("n2")
    _, sent_before = request(before, n2)
    _, sent_after = request(after, n2)
    assert sent_before.counter == sent_after.counter
    answer = n2.sign_response(200, PATH, b"", request=sent_before, sender=N2)
    assert (
        rejection_code(after.verify_response, 200, PATH, answer, b"", request=sent_after)
        == "wrong_answer"
    )


def test_node_name_with_whitespace_is_quoted_in_header() -> None:
    odd = PeerIdentity("n 1\n", incarnation=b"i")
    n1, n2 = signer("n 1\n"), signer("n2")
    header, sent = request(n1, n2, identity=odd)
    assert "\n" not in header
    assert n2.verify_request("POST", PATH, header, BODY).sender == odd == sent.sender


def test_replay_window_rejects_repeated_and_too_old_counters() -> None:
    window = ReplayWindow()
    assert window.accept(5)
    assert not window.accept(5)
    assert window.accept(3)
    assert not window.accept(3)
    assert window.accept(5 + REPLAY_WINDOW_SIZE - 1)
    assert not window.accept(5), "the edge of the window still remembers"
    assert window.accept(6), "and still tells apart"
    assert window.accept(10 * REPLAY_WINDOW_SIZE)
    assert not window.accept(9 * REPLAY_WINDOW_SIZE), (
        "what fell out of the window is too old to tell"
    )
