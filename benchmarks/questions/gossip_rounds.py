"""Simulates how many gossip rounds a change needs to reach all members.

    python -m benchmarks gossip_rounds

One member learns that a slot has a new owner. In each round (one second in a real cluster), every
member exchanges digests with a random member and pushes recent changes ("rumours") to FAN_OUT
others. Some messages are lost. The table shows the rounds needed with and without rumours, and the
size of an exchange between members that already agree. It uses the servers' real state machines.
"""

import math
import random
from statistics import median

import msgpack

from benchmarks.harness.arguments import parser_for
from dynamo_ray.core.membership.gossip import FAN_OUT, BucketEntries, Gossip, News
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, Slot, View, merge_views

SIZES = (10, 30, 100, 300, 1000)
ROUNDS_MAX = 100


class Talker:
    """A simulated member, consisting of a view and the gossip state machine."""

    def __init__(self, view: View) -> None:
        self.view = view
        self.gossip = Gossip(view)

    def learn(self, view: View) -> None:
        merged = merge_views(self.view, view)
        if merged is not self.view:
            self.view = merged
            self.gossip.on_view(merged)

    def exchange(self, other: Talker) -> tuple[BucketEntries, News | None]:
        """Gossip with `other` until both agree. Return (its reply, the update sent back to it)."""
        known = other.gossip.on_digests(self.gossip.digests)
        self.learn(known.view)
        news = self.gossip.on_entries(known)
        if news is not None:
            other.learn(news.view)
        return known, news


def founded(count: int) -> View:
    ids = [number.to_bytes(8, "big") for number in range(count)]
    return View().with_records(
        MemberRecord(b"i" * 14, 0, one, NODE_ROLE, f"n{at}", "10.0.0.1", 7400)
        for at, one in enumerate(ids)
    )


def rounds(view: View, chance: random.Random, fan_out: int, loss: float) -> tuple[int, int]:
    """Spread one change. Return (rounds until all views agree, bytes of an idle exchange)."""
    members = [Talker(view) for _ in view.records]
    members[0].learn(View(slots={0: Slot(1, members[0].view.to_rows()[0][0][2])}))
    for number in range(1, ROUNDS_MAX):
        for one in chance.sample(members, len(members)):
            news = one.gossip.take_news()
            if news is not None:
                for other in chance.sample(members, min(fan_out, len(members))):
                    if chance.random() >= loss:
                        other.learn(news.view)
            if chance.random() >= loss:
                one.exchange(chance.choice(members))
        if all(one.view == members[0].view for one in members):
            shown = members[0].gossip.digests
            known, _ = members[0].exchange(members[-1])
            idle = (shown.digests, known.buckets, known.view.to_rows())
            return number, len(msgpack.packb(idle))
    raise SystemExit(f"the views of {len(members)} members still differ after {ROUNDS_MAX} rounds")


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--loss", type=float, default=0.1, help="fraction of messages to drop")
    options = parser.parse_args()
    print("| nodes | log2 | rounds, rumours and digests | rounds, digests alone | idle exchange |")
    print("|---|---|---|---|---|")
    for count in SIZES:
        view = founded(count)
        counts: dict[int, list[int]] = {FAN_OUT: [], 0: []}
        for fan_out, samples in counts.items():
            for seed in range(options.seeds):
                number, idle = rounds(view, random.Random(seed), fan_out, options.loss)
                samples.append(number)
        cells = [f"{median(samples):g} (at most {max(samples)})" for samples in counts.values()]
        print(f"| {count:,} | {math.log2(count):.1f} | {cells[0]} | {cells[1]} | {idle:,} bytes |")


if __name__ == "__main__":
    main()
