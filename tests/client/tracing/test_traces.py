"""Tests of how traces are rendered as text and JSON."""

import json

import pytest

from dynamo_ray.client.tracing.traces import Attempt, Step, Trace, steps_of

STEPS = (
    Step("n2", "fetch", 0.2, 0.7, "fetched", found=1),
    Step("n5", "fetch", 0.2, 1.2, "fetched", found=1),
    Step("n1", "fetch", 0.2, 2.9, "fetched", found=1, behind=1),
    Step("n1", "repair", 2.9, said="sent"),
)
ANSWERED = Attempt("c1", 0.0, 3.0, "answered", 1.2, 1.3, ("n4",), STEPS)
TRACE = Trace("get", (b"cart:42",), 0, 1.3, 2, 3, "", (ANSWERED,))


def test_trace_is_drawn_as_waterfall() -> None:
    assert str(TRACE).splitlines() == [
        "get 'cart:42': 1.30 ms, with 2 of 3 answers",
        "",
        "c1           ├───────────┤                  1.30 ms  answered",
        "  n4: an owner, suspected and not asked",
        "  n2  fetch   ━━━━━━    ╎                   0.70 ms  found it",
        "  n5  fetch   ━━━━━━━━━━┿                   1.20 ms  found it",
        "  n1  fetch   ━━━━━━━━━━┿━━━━━━━━━━━━━━━━   2.90 ms  has an older version",
        "  n1  repair            ╎               ▸   2.90 ms  was sent the newer version",
    ]


@pytest.mark.parametrize("columns", [80, 100, 120])
def test_trace_lines_fit_given_width(columns: int) -> None:
    why = "the nodes have as much to do as they take at this moment, and more than that waits"
    refused = Step("cart-node-12", "merge", 0.1, 1200.0, "refused", why)
    hint = Step("cart-node-14", "merge", 0.1, 1200.0, "merged", hint_for="cart-node-12")
    long = Attempt("coordinator-12", 0.0, 1300.0, "answered", 1.0, 2.0, (), (refused, hint))
    error = "2 nodes are needed and 1 can be reached; nothing was applied, try again later"
    for trace in (TRACE, Trace("put", (b"k" * 30,), 0, 1300, 2, 3, error, (long,))):
        lines = trace.draw(columns).splitlines()
        assert max(map(len, lines)) <= columns
        assert " ".join(trace.draw(columns).split()).count("this moment") == (trace is not TRACE)


def test_trace_with_binary_key_converts_to_json() -> None:
    trace = Trace("put", (b"\xff", b"k"), 0, 1.0, 2, 3, "", (ANSWERED,))
    data = json.loads(json.dumps(trace.to_dict()))
    assert data["keys"] == ["\\xff", "k"]
    assert data["attempts"][0]["steps"][2]["behind"] == 1


def test_unknown_fields_of_later_version_are_ignored() -> None:
    call = {"node": "n1", "asks": "fetch", "from_ms": 1.0, "until_ms": 2.0, "colour": "blue"}
    (step,) = steps_of({"calls": [call]}, 0.5)
    assert step == Step("n1", "fetch", 1.5, 2.5)


def test_trace_shows_the_error_of_an_operation_that_was_never_sent() -> None:
    assert "no coordinator" in str(Trace("get", (b"k",), 0, 0.0, 2, 3, "no coordinator", ()))
