"""Request traces, which show the coordinators and nodes that handled a request, and when."""

import textwrap
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any

WIDTH = 80
WRITES = frozenset({"put", "delete"})
MIN_BAR = 12
MAX_TEXT = 34
OUTCOME_TEXT = {
    "minted": "made the new version",
    "merged": "has a copy",
    "exactdone": "agreed on it with the others",
    "sent": "was sent the newer version",
    "unneeded": "not waited for",
    "deferred": "left the read to a proposer",
    "lost": "connection lost",
    "unreached": "not reached",
    "silent": "no answer",
}


@dataclass(frozen=True, slots=True)
class Step:
    """A message that a coordinator sent to a storage node in a traced request, and its outcome.

    - `node`, `keys`: the node's name, and the number of keys in the message.
    - `from_ms`, `until_ms`: when it was sent and answered, from the start of the request.
    - `asks`: the message type: "mint" (create a version), "merge" (store a copy of it), "fetch",
      "repair", or "operate" (on linearizable keys).
    - `said`: the outcome. Success is "minted", "merged", "fetched", "exactdone" (for "operate") or
      "sent" (repairs get no reply). Failure is "refused", "lost" (the connection broke),
      "unreached" (the message was not delivered) or "silent" (no reply before the trace ended).
      A linearizable fetch can also end as "unneeded" (a majority had replied) or "deferred" (the
      node could not answer directly, and left the read to a Paxos proposer).
      The fetch of a clock can be "unneeded" too.
    - `why`: the reason for a failure.
    - `hint_for`: if the node stored a hinted write, the owner for which it keeps the copy.
    - `stands_in`: True if the node answered a read in place of an owner.
    - `found`: how many of the requested keys the node has.
    - `behind`: for how many of the requested keys the node lacks the latest version.
    """

    node: str
    asks: str
    from_ms: float
    until_ms: float | None = None
    said: str = "silent"
    why: str = ""
    keys: int = 1
    found: int = 0
    behind: int = 0
    hint_for: str = ""
    stands_in: bool = False
    suspected_ms: float | None = None

    @property
    def text(self) -> str:
        if self.said == "silent" and self.suspected_ms is not None:
            return "silent: suspected"
        if self.said == "refused":
            return f"refused: {self.why}" if self.why else "refused"
        text = self._found() if self.said == "fetched" else OUTCOME_TEXT.get(self.said, self.said)
        if self.hint_for:
            return f"{text}, with a hint for {self.hint_for}"
        return f"{text}, as a stand-in" if self.stands_in else text

    def _found(self) -> str:
        if self.keys > 1:
            behind = f", {self.behind} older" if self.behind else ""
            return f"found {self.found} of {self.keys}{behind}"
        if self.behind:
            return "has an older version" if self.found else "lacks it"
        return "found it" if self.found else "holds nothing"


@dataclass(frozen=True, slots=True)
class Attempt:
    """An attempt to send a traced request to a coordinator, with its outcome and steps.

    - `from_ms`, `until_ms`, `said`: when it began and ended, and its outcome in words.
    - `decided_ms`: when the coordinator had enough replies to answer.
    - `answered_ms`: when the answer would have reached the client without tracing. (A traced answer
      is delayed until all steps have finished.)
    - `passed_by`: the owners that were skipped because they were suspected to be down.
    """

    coordinator: str
    from_ms: float
    until_ms: float | None = None
    said: str = "no answer"
    decided_ms: float | None = None
    answered_ms: float | None = None
    passed_by: tuple[str, ...] = ()
    steps: tuple[Step, ...] = ()


@dataclass(frozen=True, slots=True)
class Trace:
    """The timeline of one client request. Print it, or call `draw` to choose the width.

    - `operation`, `keys`: the kind of request, such as "put", and its keys.
    - `attempts`: one entry for each time that the request was sent to a coordinator.
    - `at_ms`: when the request was sent, in ms since 1970.
    - `took_ms`: the latency of the request.
    - `needed`, `copies`: the required quorum (R, W or a majority) and the replication factor N.
    - `error`: the error message, or "" if the request succeeded.
    """

    operation: str
    keys: tuple[bytes, ...]
    at_ms: float
    took_ms: float
    needed: int
    copies: int
    error: str = ""
    attempts: tuple[Attempt, ...] = ()

    @property
    def title(self) -> str:
        """A one-line summary of the request: operation, key, latency and outcome."""
        first = self.keys[0].decode(errors="backslashreplace") if self.keys else ""
        what = f"{self.operation} {first!r}"
        what += f" and {len(self.keys) - 1} more" if len(self.keys) > 1 else ""
        if self.error:
            return f"{what} failed after {_ms(self.took_ms)} ms: {self.error}"
        of = f"{self.needed} of {self.copies}"
        why = f"with {of} copies made" if self.operation in WRITES else f"with {of} answers"
        why = f"agreed on by {of} owners" if self.operation.startswith("exact") else why
        return f"{what}: {_ms(self.took_ms)} ms, {why}"

    def to_dict(self) -> dict[str, Any]:
        """Return the trace as a JSON-serializable dict."""
        result = asdict(self)
        result["keys"] = [key.decode(errors="backslashreplace") for key in self.keys]
        return result

    def draw(self, columns: int = WIDTH) -> str:
        """Render the trace as a text timeline that fits in `columns` characters if possible."""
        title = _wrapped(self.title, columns)
        return "\n".join([*title, "", *_Timeline(self, columns).lines()])

    def __str__(self) -> str:
        return self.draw()


class _Timeline:
    def __init__(self, trace: Trace, columns: int) -> None:
        self._trace = trace
        steps = [step for one in trace.attempts for step in one.steps]
        ends = [end for step in steps for end in (step.from_ms, step.until_ms, step.suspected_ms)]
        ends += [one.answered_ms or one.until_ms for one in trace.attempts]
        decided = [one.decided_ms for one in trace.attempts if one.decided_ms is not None]
        self._decided_ms = decided[-1] if decided else None
        self._until_ms = max([trace.took_ms, 0.001, *(end for end in ends if end is not None)])
        self._node = max([len(step.node) for step in steps], default=0)
        self._type_width = max([len(step.asks) for step in steps], default=0)
        names = [len(one.coordinator) for one in trace.attempts]
        self._label = max(4 + self._node + self._type_width, *names, 0)
        words = [len(step.text) for step in steps] + [len(one.said) for one in trace.attempts]
        text_width = min(MAX_TEXT, max(words, default=0))
        self._bar = max(MIN_BAR, columns - self._label - text_width - 14)
        self._text_width = max(MIN_BAR, columns - self._label - self._bar - 14)

    def lines(self) -> list[str]:
        lines = []
        for one in self._trace.attempts:
            end_ms = one.until_ms if one.answered_ms is None else one.answered_ms
            bar = self._line(one.from_ms, end_ms, "─", "├", "┤")
            lines += self._row(one.coordinator, bar, end_ms, one.said)
            lines += [f"  {node}: an owner, suspected and not asked" for node in one.passed_by]
            for step in one.steps:
                lines += self._step(step)
        return lines

    def _step(self, step: Step) -> list[str]:
        label = f"  {step.node:<{self._node}}  {step.asks}"
        end_ms = step.from_ms if step.said == "sent" else step.until_ms
        bar = self._line(step.from_ms, end_ms, "━", "▸" if step.said == "sent" else "━", "━")
        if step.suspected_ms is not None:
            at = self._at(step.suspected_ms)
            bar = bar[:at] + [" " if one == " " else "┄" for one in bar[at:]]
        return self._row(label, bar, end_ms, step.text)

    def _line(self, from_ms: float, until_ms: float | None, fill: str, *ends: str) -> list[str]:
        begin = self._at(from_ms)
        end = self._bar - 1 if until_ms is None else self._at(until_ms)
        bar = [fill if begin <= at <= end else " " for at in range(self._bar)]
        if until_ms is not None:
            bar[end] = ends[1]
        bar[begin] = ends[0]
        return bar

    def _row(self, label: str, bar: list[str], end_ms: float | None, outcome: str) -> list[str]:
        if self._decided_ms is not None:
            at = self._at(self._decided_ms)
            bar[at] = {" ": "╎", "━": "┿"}.get(bar[at], bar[at])
        time = "" if end_ms is None else f"{_ms(end_ms)} ms"
        row = f"{label:<{self._label}} {''.join(bar)} {time:>9}  "
        words = _wrapped(outcome, self._text_width)
        return [(row + words[0]).rstrip(), *(" " * len(row) + more for more in words[1:])]

    def _at(self, ms: float) -> int:
        return max(0, min(self._bar - 1, int(ms / self._until_ms * (self._bar - 1))))


def _wrapped(text: str, width: int) -> list[str]:
    words = " ".join(text.split())
    lines = textwrap.wrap(words, max(1, width), break_long_words=False, break_on_hyphens=False)
    return lines or [""]


def _ms(ms: float) -> str:
    return f"{ms:.2f}" if ms < 10 else f"{ms:.1f}" if ms < 100 else f"{ms:.0f}"


_STEP = {field.name for field in fields(Step)}


def steps_of(report: Mapping[str, Any], shift_ms: float) -> tuple[Step, ...]:
    steps = []
    for call in report.get("calls", ()):
        known = {name: one for name, one in call.items() if name in _STEP}
        for name in ("from_ms", "until_ms", "suspected_ms"):
            if known.get(name) is not None:
                known[name] = round(known[name] + shift_ms, 3)
        steps.append(Step(**known))
    return tuple(steps)
