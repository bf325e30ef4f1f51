"""Creates, renews and deletes sessions in dynamo_ray and Redis, and checks which ones exist."""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any

import dynamo_ray
from benchmarks.harness.retries import patiently

VALUE_BYTES = 200
MARGIN_S = 1.0  # this close to its expiry, a session may be present or absent
SET_ALL = "for _, key in ipairs(KEYS) do redis.call('SET', key, unpack(ARGV)) end"


class Fate(Enum):
    EXPIRES = "e"
    RENEWED = "r"  # once, after half a lifetime; then it expires
    DELETED = "d"  # after a lifetime; it has no TTL, so a revived one would stay


# The share of each fate in a workload.
MIXES = {
    "expire": {Fate.EXPIRES: 0.9, Fate.RENEWED: 0.1},
    "delete": {Fate.DELETED: 1.0},
    "faults": {Fate.EXPIRES: 0.8, Fate.RENEWED: 0.1, Fate.DELETED: 0.1},
}


@dataclass
class Cohort:
    """The sessions that began in the same second and have the same fate."""

    second: int
    fate: Fate
    size: int
    value: bytes = b""
    live_until: float = math.inf
    dead_from: float = math.inf

    def keys(self, most: int | None = None) -> list[str]:
        prefix = f"session:{self.second:08d}:{self.fate.value}"
        return [f"{prefix}{number:018d}" for number in range(self.size)[:most]]

    def problem(self, values: Sequence[bytes], began: float, ended: float) -> str:
        """Say what is wrong with the `values` of a read between these two times, or return ""."""
        if not values:
            return "missing" if ended < self.live_until else ""
        if began >= self.dead_from:
            return "back"
        return "" if set(values) == {self.value} else "outdated"


class Sessions:
    """Gives both stores the same sessions: `rate` new ones for each call of `step`."""

    def __init__(
        self, client: Any, redis: Any, mix: Mapping[Fate, float], life_s: int, rate: int
    ) -> None:
        self._client, self._redis, self._life_s = client, redis, life_s
        self._sizes = {fate: math.ceil(share * rate) for fate, share in mix.items()}
        self._due: defaultdict[int, list[Cohort]] = defaultdict(list)
        self.cohorts: list[Cohort] = []
        self.checked = 0
        self.problems: dict[str, str] = {}
        self.repeated: set[str] = set()
        """Keys with a failed write. It may still take effect, so they may outlive their cohort."""

    def step(self, second: int) -> None:
        for fate, size in self._sizes.items():
            self.cohorts.append(cohort := Cohort(second, fate, size))
            self._put(cohort, b"new", {})
            if fate is not Fate.EXPIRES:
                wait_s = self._life_s // 2 if fate is Fate.RENEWED else self._life_s
                self._due[second + wait_s].append(cohort)
        for cohort in self._due.pop(second, ()):
            contexts = {key: found.context for key, found in self.check([cohort]).items()}
            if cohort.fate is Fate.RENEWED:
                self._put(cohort, b"renewed", contexts)
            else:
                self._write(self._client.delete_many, dict.fromkeys(contexts, b""), contexts)
                self._redis.delete(*contexts)
                cohort.live_until = cohort.dead_from = 0.0

    def check(self, cohorts: Iterable[Cohort], most: int | None = None) -> dict[str, Any]:
        """Read up to `most` sessions of each cohort, record any problems, and return the reads."""
        cohort_of = {key: cohort for cohort in cohorts for key in cohort.keys(most)}
        began = time.time()
        reads: dict[str, Any] = patiently(lambda: self._client.get_many(cohort_of, strict=True))
        ended = time.time()
        for key, cohort in cohort_of.items():
            problem = cohort.problem(reads[key].values, began, ended)
            if problem == "missing" or (problem and key not in self.repeated):
                self.problems[key] = problem
        self.checked += len(reads)
        return reads

    def verdict(self) -> dict[str, int]:
        counts = Counter(self.problems.values())
        wrong = {name: counts[name] for name in ("missing", "back", "outdated")}
        return {"checked": self.checked, **wrong, "repeated": len(self.repeated)}

    def _put(self, cohort: Cohort, text: bytes, contexts: Mapping[str, bytes]) -> None:
        keys, began, cohort.value = cohort.keys(), time.time(), text.ljust(VALUE_BYTES)
        ttl_s = None if cohort.fate is Fate.DELETED else self._life_s
        put_many = partial(self._client.put_many, ttl_s=ttl_s)
        self._write(put_many, dict.fromkeys(keys, cohort.value), contexts)
        self._redis.eval(SET_ALL, len(keys), *keys, cohort.value, *(("EX", ttl_s) if ttl_s else ()))
        if ttl_s:
            cohort.live_until = began + ttl_s - MARGIN_S
            cohort.dead_from = time.time() + ttl_s + MARGIN_S

    def _write(
        self, write: Callable[..., object], items: dict[str, bytes], contexts: Mapping[str, bytes]
    ) -> None:
        def attempt() -> None:
            try:
                write(items, contexts={key: contexts[key] for key in items} if contexts else None)
            except dynamo_ray.DynamoError as error:
                for key in getattr(error, "results", ()):
                    del items[key]
                self.repeated.update(items)
                raise

        patiently(attempt)
