"""Tests of what a client fetches when the view changes."""

from dataclasses import replace
from random import Random

import msgpack
import pytest

from benchmarks.questions.throughput_by_machines.shape import config_of, record_of
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.gossip import Gossip
from dynamo_ray.core.membership.membership import Slot, View, merge_views
from dynamo_ray.server.view_replies import ViewReplies

CONFIG = config_of(200)
RECORDS = list(map(record_of, CONFIG.members))
VIEW = View().with_records(RECORDS)


def poll(session, member, view, request=None):
    """Refresh `session` from a member that has `view`, and return the reply."""
    reply = member.reply(request or session.view_request, view, Gossip(view).digests.digests)
    session.learn(list(reply))
    return reply


@pytest.mark.parametrize("is_same_member, most_records", [(True, 1), (False, 10)])
def test_change_of_one_member_costs_a_client_little(is_same_member, most_records):
    session, member = Session([], None), ViewReplies(CONFIG)
    whole = poll(session, member, VIEW)
    changed = VIEW.with_records([replace(RECORDS[7], revision=1 << 40)])
    reply = poll(session, member if is_same_member else ViewReplies(CONFIG), changed)
    assert session.view == changed and session.config == CONFIG
    assert len(reply[0][0]) <= most_records
    assert len(msgpack.packb(reply)) < len(msgpack.packb(whole)) / 20
    assert poll(session, member, changed) == ()


def test_client_learns_everything_from_members_whose_views_and_releases_differ():
    rng, session, seen = Random(1), Session([], None), View()
    views = {ViewReplies(CONFIG): View().with_records(RECORDS[:20]) for _ in range(3)}
    for step in range(1, 300):
        member, record = rng.choice([*views]), rng.choice(RECORDS[:30])
        news = [
            View().with_records([replace(record, revision=step << 40)]),
            View(slots={rng.randrange(200): Slot(step, record.member)}),
            View(removals={rng.choice(RECORDS[:5]).member: b""}),
            *views.values(),
        ]
        views[member] = merge_views(views[member], rng.choice(news))
        if rng.random() < 0.5:
            is_old = rng.random() < 0.1  # an earlier release reads only the first field
            poll(session, member, views[member], session.view_request[: 2 - is_old])
            assert session.view == (seen := merge_views(seen, views[member]))


def test_client_gets_a_new_config_although_the_view_is_unchanged():
    session = Session([], None)
    poll(session, ViewReplies(CONFIG), VIEW)
    poll(session, ViewReplies(replace(CONFIG, name="new")), VIEW)
    assert session.config.name == "new"


def test_client_that_takes_no_changes_always_gets_the_whole_view_and_config():
    member = ViewReplies(CONFIG)
    *_, digest = poll(Session([], None), member, VIEW, [b""])
    changed = VIEW.with_records([replace(RECORDS[7], revision=1 << 40)])
    poll(session := Session([], None), member, changed, [digest])
    assert session.view == changed and session.config == CONFIG
