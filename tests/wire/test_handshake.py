"""Tests that the handshake admits only holders of a valid key, and that tampering is detected."""

import copy
import hmac
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.core.release import PROTOCOL, VERSION, Release
from dynamo_ray.wire import handshake as module
from dynamo_ray.wire.errors import FrameError, RefusalCode, RefusedError
from dynamo_ray.wire.frames import PREAUTH_FRAME_BYTES, PREAUTH_LIST_ITEMS, FrameReader, pack
from dynamo_ray.wire.handshake import (
    AcceptingHandshake,
    ClientInfo,
    ConnectingHandshake,
    Identity,
    Welcome,
)
from dynamo_ray.wire.keys import (
    PEER,
    client_credentials,
    client_token,
    key_id,
    keys_by_id,
    peer_credentials,
)

SECRET, OTHER = b"s" * 32, b"o" * 32
IDENTITY = Identity(b"cluster-16-bytes", b"node-8-b", b"incarnation-14")
NEAR_MS, FAR_MS = 111_111, 222_222
HELLO, CHALLENGE, PROOF, WELCOME = range(4)  # in the order in which they are sent


def near(credentials: Any = None, nonce: bytes = b"n" * 32, **options: Any) -> ConnectingHandshake:
    return ConnectingHandshake(credentials or peer_credentials(SECRET), nonce, **options)


def far(
    secrets: tuple[bytes, ...] = (SECRET,),
    nonce: bytes = b"f" * 32,
    identity: Identity = IDENTITY,
    **options: Any,
) -> AcceptingHandshake:
    return AcceptingHandshake(identity, keys_by_id(secrets), nonce, **options)


def exchange(
    one: ConnectingHandshake,
    other: AcceptingHandshake,
    tamper: Callable[[int, list[Any]], list[Any]] = lambda _, m: m,
) -> list[list[Any]]:
    """Run a handshake and return the messages sent. `tamper` may alter each one in transit."""
    sent: list[list[Any]] = []
    message: list[Any] | None = one.hello
    while message is not None and len(sent) < 10:
        sent.append(message)
        frame = pack(tamper(len(sent) - 1, copy.deepcopy(message)))
        try:
            [received] = FrameReader(PREAUTH_FRAME_BYTES, PREAUTH_LIST_ITEMS).feed(frame)
        except FrameError:
            break
        receiver, now = (other, FAR_MS) if len(sent) % 2 else (one, NEAR_MS)
        message = receiver.on_message(received, now)
    return sent


def code(machine: ConnectingHandshake | AcceptingHandshake) -> RefusalCode:
    assert isinstance(machine.outcome, RefusedError), machine.outcome
    return machine.outcome.code


@pytest.mark.parametrize(
    "credentials",
    [
        peer_credentials(SECRET),
        client_credentials(client_token(SECRET)),
        peer_credentials(SECRET, IDENTITY.cluster_id),
    ],
)
def test_successful_handshake_gives_each_side_the_others_details(credentials: Any) -> None:
    one, other = near(credentials, max_frame_bytes=10_000), far(max_frame_bytes=20_000)
    assert len(exchange(one, other)) == 4
    assert one.outcome == Welcome(IDENTITY, FAR_MS, PROTOCOL, 20_000)
    assert other.outcome == ClientInfo(credentials.role, NEAR_MS, PROTOCOL, 10_000)


def test_handshake_with_a_wrong_cluster_secret_is_refused() -> None:
    one, other = near(peer_credentials(OTHER)), far()
    exchange(one, other)
    assert code(one) is code(other) is RefusalCode.WRONG_TOKEN
    assert "token" in str(one.outcome)


def test_client_that_knows_the_key_id_but_not_the_key_is_refused() -> None:
    """The key id is sent in plaintext, so knowing it must not be enough to authenticate."""
    one, other = near(peer_credentials(OTHER)), far()
    one.hello[5] = key_id(peer_credentials(SECRET).key)
    exchange(one, other)
    assert code(other) is RefusalCode.WRONG_TOKEN


def test_client_token_is_refused_for_the_peer_role() -> None:
    key = client_credentials(client_token(SECRET)).key
    one, other = near(module.Credentials(PEER, key)), far()
    exchange(one, other)
    assert code(one) is code(other) is RefusalCode.WRONG_ROLE


def test_server_without_the_key_is_refused_as_impostor() -> None:
    """A fake server accepts the client's key id, but cannot prove that it has the key."""
    one = near()
    other = AcceptingHandshake(
        IDENTITY, {key_id(peer_credentials(SECRET).key): (PEER, OTHER)}, b"f" * 32
    )
    other._hello = one.hello
    other._key = OTHER
    challenge = other._on_hello(one.hello)
    proof = one.on_message(challenge, NEAR_MS)
    assert proof is not None
    assert other.on_message(proof, FAR_MS)[1] == module.REFUSAL  # type: ignore[index]
    forged = [
        0,
        module.WELCOME,
        b"m" * 32,
        IDENTITY.cluster_id,
        IDENTITY.server_id,
        IDENTITY.incarnation,
        FAR_MS,
        1 << 20,
        b"",
    ]
    assert one.on_message(forged, NEAR_MS) is None
    assert code(one) is RefusalCode.IMPOSTOR


def test_replayed_client_handshake_is_refused() -> None:
    first = exchange(near(), far(nonce=b"1" * 32))
    again = far(nonce=b"2" * 32)
    again.on_message(first[HELLO], FAR_MS)
    again.on_message(first[PROOF], FAR_MS)
    assert code(again) is RefusalCode.WRONG_TOKEN


def test_replayed_server_handshake_is_refused() -> None:
    recorded = exchange(near(nonce=b"1" * 32), far())
    later = near(nonce=b"2" * 32)
    assert later.on_message(recorded[CHALLENGE], NEAR_MS) is not None
    later.on_message(recorded[WELCOME], NEAR_MS)
    assert code(later) is RefusalCode.IMPOSTOR


def test_reflected_nonce_is_refused() -> None:
    one = near(nonce=b"n" * 32)
    assert one.on_message([0, module.CHALLENGE, PROTOCOL, b"n" * 32], NEAR_MS) is None
    assert code(one) is RefusalCode.IMPOSTOR


def test_reflected_proof_is_refused() -> None:
    """Each side's MAC includes its own label, so an echo of the client's MAC is not valid."""
    one = near()
    proof = one.on_message([0, module.CHALLENGE, PROTOCOL, b"f" * 32], NEAR_MS)
    assert proof is not None
    echo = [
        0,
        module.WELCOME,
        proof[2],
        IDENTITY.cluster_id,
        IDENTITY.server_id,
        IDENTITY.incarnation,
        FAR_MS,
        1 << 20,
        b"",
    ]
    one.on_message(echo, NEAR_MS)
    assert code(one) is RefusalCode.IMPOSTOR


def test_macs_of_the_two_sides_differ() -> None:
    assert module._mac(b"k" * 32, b"connecting", [1]) != module._mac(b"k" * 32, b"accepting", [1])
    assert module._mac(b"k" * 32, b"connecting", [1], [2]) != module._mac(
        b"k" * 32, b"connecting", [1, 2]
    )


def test_macs_match_the_documented_formula() -> None:
    """Compute the MACs independently, so that no release can change the formula by accident."""
    hello, challenge, proof, welcome = exchange(near(), far())
    key = hmac.digest(SECRET, b"dynamo_ray/1 peer", "sha256")

    def mac(label: bytes, *sent: list[Any]) -> bytes:
        return hmac.digest(key, b"dynamo_ray/1 " + label + msgpack.packb(sent), "sha256")

    assert proof[2] == mac(b"connecting", hello, challenge, proof[3:])
    assert welcome[2] == mac(b"accepting", hello, challenge, proof, welcome[3:])


def test_server_that_accepts_with_a_distant_protocol_is_refused() -> None:
    for version in (0, PROTOCOL - 2, PROTOCOL + 2, 2**40):
        one = near()
        assert one.on_message([0, module.CHALLENGE, version, b"f" * 32], NEAR_MS) is None
        assert code(one) is RefusalCode.MALFORMED


def test_both_secrets_are_accepted_during_a_rotation() -> None:
    for held in (SECRET, OTHER):
        for credentials in (peer_credentials(held), client_credentials(client_token(held))):
            one, other = near(credentials), far((OTHER, SECRET))
            exchange(one, other)
            assert isinstance(one.outcome, Welcome) and isinstance(other.outcome, ClientInfo)
            assert other.outcome.role == credentials.role
    one, other = near(peer_credentials(SECRET)), far((OTHER,))
    exchange(one, other)
    assert code(one) is RefusalCode.WRONG_TOKEN


def test_another_cluster_is_refused_by_the_server() -> None:
    """If the token is wrong too, the cluster mismatch is reported, as the more helpful error."""
    for held in (SECRET, OTHER):
        one, other = near(peer_credentials(held, b"expected-16-byte")), far()
        exchange(one, other)
        assert code(one) is code(other) is RefusalCode.OTHER_CLUSTER


def test_another_cluster_is_refused_by_the_client() -> None:
    expected = near(peer_credentials(SECRET, b"expected-16-byte"))
    liar = far(identity=replace(IDENTITY, cluster_id=b"expected-16-byte"))
    challenge = liar.on_message(expected.hello, FAR_MS)
    liar._identity = IDENTITY
    welcome = liar.on_message(expected.on_message(challenge, NEAR_MS), FAR_MS)  # type: ignore[arg-type]
    expected.on_message(welcome, NEAR_MS)  # type: ignore[arg-type]
    assert code(expected) is RefusalCode.OTHER_CLUSTER


@pytest.mark.parametrize("protocol", [19, 20, 21])
def test_a_release_works_with_itself_and_its_two_neighbours(protocol):
    one, other = near(release=Release("a", protocol)), far(release=Release("b", 20))
    exchange(one, other)
    assert (one.outcome.protocol, other.outcome.protocol) == (20, protocol)


@pytest.mark.parametrize(
    ("client", "steps"),
    [(Release("0.13.0", 18), "install 0.15.0"), (Release("0.17.0", 22), "`dynamo-ray stop`")],
)
def test_another_protocol_is_refused_with_both_releases_and_the_steps(client, steps):
    one, other = near(release=client), far(release=Release("0.15.0", 20))
    assert len(exchange(one, other)) == 2
    assert code(one) is code(other) is RefusalCode.OTHER_PROTOCOL
    assert all(words in str(one.outcome) for words in (client.version, "0.15.0", steps))


def test_hello_and_refusal_of_release_0_11_give_errors_with_both_releases():
    key = key_id(peer_credentials(SECRET).key)
    hello = [0, 1, 2, 2, PEER, key, b"n" * 32, None, 1, 1, 1, b"", 1]
    *_, refused = far().on_message(hello, FAR_MS)
    assert len(refused) <= 300, "0.11 shows no more"
    one = near()
    one.on_message([0, 5, "newer protocol", "the client needs protocol 17 or newer"], NEAR_MS)
    assert code(one) is RefusalCode.OTHER_PROTOCOL and "`dynamo-ray stop`" in str(one.outcome)
    assert all("0.11" in text and VERSION in text for text in (refused, str(one.outcome)))


def test_server_names_its_release_to_no_stranger():
    one, other = near(peer_credentials(OTHER), release=Release("0.1.0", 1)), far()
    exchange(one, other)
    assert code(one) is RefusalCode.WRONG_TOKEN and VERSION not in str(one.outcome)


@pytest.mark.parametrize("where, field", [(HELLO, 2), (CHALLENGE, 2)])
def test_protocol_downgrade_by_a_third_party_is_refused(where: int, field: int) -> None:
    def downgrade(step: int, message: list[Any]) -> list[Any]:
        if step == where:
            message[field] = PROTOCOL - 1
        return message

    one, other = near(), far()
    exchange(one, other, downgrade)
    assert code(other) is RefusalCode.WRONG_TOKEN
    assert not isinstance(one.outcome, Welcome)


@given(
    st.integers(0, 3),
    st.integers(0, 8),
    st.sampled_from([0, 1, 2, 3, 4, 10**6, b"", b"x" * 16, b"x" * 32, "", "client", None]),
)
def test_tampered_handshake_either_fails_or_ends_with_the_untampered_result(
    step: int, field: int, value: Any
) -> None:

    def change(at: int, message: list[Any]) -> list[Any]:
        if at == step and 1 <= field < len(message):
            message[field] = value
        return message

    one, other = near(max_frame_bytes=10_000), far(max_frame_bytes=20_000)
    exchange(one, other, change)
    assert isinstance(one.outcome, RefusedError) or one.outcome in (
        None,
        Welcome(IDENTITY, FAR_MS, PROTOCOL, 20_000),
    )
    assert isinstance(other.outcome, RefusedError) or other.outcome in (
        None,
        ClientInfo(PEER, NEAR_MS, PROTOCOL, 10_000),
    )


anything = st.one_of(
    st.integers(0, 2**64 - 1),
    st.binary(max_size=40),
    st.text(max_size=20),
    st.none(),
    st.booleans(),
    st.lists(st.integers(), max_size=2),
)


@pytest.mark.extended
@given(st.lists(st.lists(anything, max_size=9), max_size=4))
def test_handshake_raises_no_exception_for_garbage_messages(bodies: list[list[Any]]) -> None:
    for machine in (near(), far()):
        for number, body in enumerate(bodies):
            machine.on_message([0, number + 1, *body], 0)
        assert machine.outcome is None or code(machine) is not RefusalCode.BUSY


def test_handshake_message_with_deeply_nested_lists_is_refused() -> None:
    deep: list[Any] = []
    for _ in range(900):
        deep = [deep]
    other = far()
    other.on_message([*near().hello, deep], FAR_MS)
    assert code(other) is RefusalCode.MALFORMED


def test_handshake_messages_out_of_order_are_refused() -> None:
    sent = exchange(near(), far())
    for wrong in ([PROOF], [WELCOME], [CHALLENGE], [HELLO, HELLO]):
        other = far()
        for step in wrong:
            other.on_message(sent[step], FAR_MS)
        assert code(other) is RefusalCode.MALFORMED
    for wrong in ([WELCOME], [CHALLENGE, CHALLENGE], [HELLO], [PROOF]):
        one = near()
        for step in wrong:
            one.on_message(sent[step], NEAR_MS)
        assert code(one) is RefusalCode.MALFORMED


def test_server_sends_its_identity_only_after_the_client_has_authenticated() -> None:
    sent = exchange(near(), far())
    for secret in (IDENTITY.cluster_id, IDENTITY.server_id, IDENTITY.incarnation):
        assert secret not in pack(sent[CHALLENGE])
        assert secret in pack(sent[WELCOME])


def test_handshake_never_sends_a_key() -> None:
    sent = b"".join(map(pack, exchange(near(), far())))
    assert SECRET not in sent and peer_credentials(SECRET).key not in sent


def test_messages_after_the_handshake_are_ignored() -> None:
    one, other = near(), far()
    sent = exchange(one, other)
    truth = one.outcome, other.outcome
    assert one.on_message([0, module.REFUSAL, "wrong token", "go away"], 0) is None
    assert other.on_message(sent[PROOF], 0) is None
    assert (one.outcome, other.outcome) == truth


def test_refusal_message_from_the_server_is_sanitized_and_truncated() -> None:
    one = near()
    one.on_message([0, module.REFUSAL, "wrong token", "\x1b[2Jgone\n" + "x" * 1000], 0)
    assert code(one) is RefusalCode.WRONG_TOKEN
    shown = str(one.outcome)
    assert shown.isprintable() and len(shown) < 400
    newer = near()
    newer.on_message([0, module.REFUSAL, "a code of the future", "because"], 0)
    assert code(newer) is RefusalCode.OTHER


def test_unknown_extra_hello_field_is_ignored_but_authenticated() -> None:
    one, other = near(), far()
    one.hello.append("more")
    exchange(one, other)
    assert isinstance(other.outcome, ClientInfo)
    one, other = near(), far()
    exchange(one, other, lambda step, message: [*message, "more"] if step == HELLO else message)
    assert code(other) is RefusalCode.WRONG_TOKEN


def test_macs_are_compared_in_constant_time(monkeypatch: pytest.MonkeyPatch) -> None:
    compared = []
    real = module.hmac.compare_digest
    monkeypatch.setattr(
        module.hmac, "compare_digest", lambda a, b: compared.append(1) or real(a, b)
    )
    exchange(near(), far())
    assert len(compared) == 2


def test_short_nonce_is_refused() -> None:
    one, other = near(), far()
    one.hello[6] = b"short"
    exchange(one, other)
    assert code(other) is RefusalCode.MALFORMED
    one = near()
    one.on_message([0, module.CHALLENGE, PROTOCOL, b"short"], 0)
    assert code(one) is RefusalCode.IMPOSTOR
