"""Tests of the error classes: their built-in base classes, attributes and messages."""

import pickle

import pytest

import dynamo_ray
from dynamo_ray import errors
from dynamo_ray.client.transport.reply_errors import error_of_key, error_of_request
from dynamo_ray.core.messages.messages import ALWAYS_REFUSED, Code, Failure, Refused
from dynamo_ray.core.settings import Limits
from dynamo_ray.errors import DynamoError

# (an instance of each error, its built-in base class, whether it is retryable, its attributes)
ALL: list[tuple[DynamoError, type[Exception], bool, dict[str, object]]] = [
    (errors.UnavailableError(2, 1), ConnectionError, True, {"required": 2, "alive": 1}),
    (errors.ClusterFullError(2, 0), errors.UnavailableError, False, {"required": 2, "alive": 0}),
    (
        errors.OperationTimeoutError(2, 1, True),
        TimeoutError,
        True,
        {"required": 2, "received": 1, "maybe_applied": True},
    ),
    (errors.ConflictError([b"a", b"b"]), ValueError, False, {"siblings": (b"a", b"b")}),
    (errors.ConditionFailedError(7, b"a", 5), DynamoError, False, {"version": 7, "value": b"a"}),
    (errors.ConditionFailedError(0, None, 5), DynamoError, False, {"version": 0, "expected": 5}),
    (errors.NotANumberError(7, b"a"), ValueError, False, {"version": 7, "value": b"a"}),
    (errors.LockBusyError(b"k", b"vm:7"), TimeoutError, True, {"key": b"k", "holder": b"vm:7"}),
    (errors.LockLostError(b"k", "why"), DynamoError, False, {"reason": "why", "holder": None}),
    (errors.DecodeError("k", "json", "why"), ValueError, False, {"key": "k", "codec": "json"}),
    (errors.InvalidContextError(), ValueError, False, {}),
    (errors.KeyTooLargeError(1024, 2000), ValueError, False, {"limit": 1024, "size": 2000}),
    (errors.ValueTooLargeError(10, 11), ValueError, False, {"limit": 10, "size": 11}),
    (errors.TooManySiblingsError(100), ValueError, False, {"limit": 100}),
    (errors.TooManySiblingsError(100, 9), ValueError, False, {"limit": 100, "siblings": 9}),
    (errors.OverloadedError(0.5), DynamoError, True, {"retry_after_s": 0.5}),
    (errors.BadRequestError("no"), ValueError, False, {}),
    (errors.WrongTypeError("no"), TypeError, False, {}),
    (errors.AnswerTooLongError(), ValueError, False, {}),
    (errors.ClusterNotFoundError("none"), ConnectionError, False, {}),
    (errors.ClusterBusyError("busy"), ConnectionError, True, {}),
    (errors.ClusterExistsError("one"), ValueError, False, {}),
    (errors.ReadOnlyTokenError("no"), ValueError, False, {}),
    (errors.AuthenticationError("no"), ConnectionError, False, {}),
    (errors.OtherReleaseError("no"), errors.AuthenticationError, False, {}),
    (errors.RestoreStoppedError(2, 1, ["n2"]), errors.UnavailableError, True, {"alive": 1}),
    (errors.StepFailedError("no"), errors.UnavailableError, True, {"required": 1, "alive": 0}),
    (errors.UnsafeChangeError([7], 2), DynamoError, False, {"partitions": (7,), "least": 2}),
    (errors.DataDirectoryError("no"), ValueError, False, {}),
    (errors.BackupError("no"), DynamoError, False, {}),
    (errors.BackupNotFoundError("no"), errors.BackupError, False, {}),
    (errors.BackupUnavailableError("no"), errors.BackupError, True, {}),
    (errors.BackupRefusedError("no", {"f": "w"}), ValueError, False, {"damaged": {"f": "w"}}),
    (errors.ClosedError("no"), ConnectionError, False, {}),
    (
        errors.BatchError({"k": errors.UnavailableError(2, 0)}, {"j": 1}),
        DynamoError,
        True,
        {"results": {"j": 1}},
    ),
]


@pytest.mark.parametrize(("error", "builtin", "retryable", "numbers"), ALL)
def test_each_error_has_its_builtin_base_class_retryable_flag_and_attributes(
    error: DynamoError, builtin: type[Exception], retryable: bool, numbers: dict[str, object]
) -> None:
    assert isinstance(error, DynamoError) and isinstance(error, builtin)
    assert error.retryable is retryable
    assert {name: getattr(error, name) for name in numbers} == numbers
    assert str(error) and len(str(error)) < 200


@pytest.mark.parametrize("error", [one for one, *_ in ALL], ids=lambda error: type(error).__name__)
def test_error_can_be_pickled_without_loss(error: DynamoError) -> None:
    back = pickle.loads(pickle.dumps(error))
    assert type(back) is type(error) and str(back) == str(error)
    plain = {name: value for name, value in vars(error).items() if name != "failures"}
    assert {name: value for name, value in vars(back).items() if name != "failures"} == plain


def test_every_error_class_has_a_test_case() -> None:
    classes = {
        one
        for one in vars(errors).values()
        if isinstance(one, type) and issubclass(one, DynamoError) and one is not DynamoError
    }
    assert classes == {type(error) for error, *_ in ALL}


def test_batch_error_is_retryable_only_if_all_failures_are() -> None:
    may, may_not = errors.UnavailableError(2, 0), errors.InvalidContextError()
    assert errors.BatchError({"a": may}).retryable
    assert not errors.BatchError({"a": may, "b": may_not}).retryable
    assert "1 of 2 keys failed" in str(errors.BatchError({"a": may}, {"b": 1}))


def test_timeout_error_says_if_write_may_have_been_applied() -> None:
    assert "may have been applied" in str(errors.OperationTimeoutError(2, 1, True))
    assert "nothing was changed" in str(errors.OperationTimeoutError(2, 1, False))


def test_condition_error_shows_current_value_and_version() -> None:
    texts = [str(errors.ConditionFailedError(*args)) for args in ((7, b"a", 0), (7, b"a", 5))]
    texts.append(str(errors.ConditionFailedError(0, None, 5)))
    assert [text.split(";")[0] for text in texts] == [
        "the key exists already: b'a' (version 7)",
        "the key holds version 7, not version 5: b'a'",
        "the key does not exist",
    ]
    named = errors.ConditionFailedError(2, b"vm:9552", 0, b"lock")
    assert str(named) == "'lock' exists already: b'vm:9552' (version 2); nothing was changed"
    assert str(errors.ConditionFailedError(2, None, 0, b"\xff")).startswith("b'\\xff' exists")


def test_increment_error_distinguishes_overflow_from_a_non_numeric_value() -> None:
    too_long = str(errors.NotANumberError(7, b"9223372036854775797", "visits"))
    assert too_long.startswith("'visits' holds 9223372036854775797, and the sum would not fit")
    assert str(errors.NotANumberError(7, b"12 apples")).startswith("the key holds no number: b'12")


@pytest.mark.parametrize("is_write", [True, False])
@pytest.mark.parametrize("code", [code for code in Code if code != Code.OK])
def test_every_failure_code_maps_to_an_error(code: Code, is_write: bool) -> None:
    """No error reports a write as failed if it may have been applied (rule known-outcomes)."""
    for error in (
        error_of_key(Failure(0, code, 2, 1), is_write, Limits(sibling_bytes=100)),
        error_of_request(Refused(code, "text"), is_write, 2),
    ):
        assert isinstance(error, DynamoError) and str(error)
        if code == Code.UNKNOWN:
            assert isinstance(error, errors.OperationTimeoutError)
            assert error.maybe_applied is is_write
        if code in ALWAYS_REFUSED:
            assert not error.retryable


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (Code.UNAVAILABLE, dynamo_ray.UnavailableError),
        (Code.OVERLOADED, dynamo_ray.OverloadedError),
        (Code.EXPIRED, dynamo_ray.OperationTimeoutError),
        (Code.INVALID_CONTEXT, dynamo_ray.InvalidContextError),
        (Code.KEY_SIZE, dynamo_ray.KeyTooLargeError),
        (Code.VALUE_SIZE, dynamo_ray.ValueTooLargeError),
        (Code.TOO_MANY_SIBLINGS, dynamo_ray.TooManySiblingsError),
        (Code.BAD_REQUEST, dynamo_ray.BadRequestError),
    ],
)
def test_failure_code_of_key_maps_to_error_type(code: Code, kind: type[DynamoError]) -> None:
    error = error_of_key(Failure(0, code, 3, 2, "text"), True, Limits(sibling_bytes=100))
    assert type(error) is kind
    numbers = {"required": 3, "alive": 2, "limit": 3, "size": 2}
    for name, value in numbers.items():
        if hasattr(error, name) and kind is not dynamo_ray.TooManySiblingsError:
            assert getattr(error, name) == value


def test_refused_request_maps_to_overloaded_or_unavailable_error() -> None:
    overloaded = error_of_request(Refused(Code.OVERLOADED, "too much"), True, 2)
    assert isinstance(overloaded, dynamo_ray.OverloadedError)
    assert "too much" in str(overloaded) and overloaded.retry_after_s > 0
    not_ready = error_of_request(Refused(Code.NOT_READY, "starting"), True, 2)
    assert isinstance(not_ready, dynamo_ray.UnavailableError) and not_ready.required == 2
