"""Sends the reports of core/membership/missed_copies.py to the nodes."""

from dynamo_ray.core.membership.missed_copies import MissedCopies, Report
from dynamo_ray.core.messages.kinds import MISSED, NOTED
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer


def report_missed(member: MemberServer, missed: MissedCopies, now_s: float) -> None:
    if not missed.owners:
        return
    removed = member.view.removals.keys()
    away = removed | member.detector.suspected
    reachable = [node for node, peer in member.peers.items() if peer.connected and node not in away]
    for report in missed.on_tick(now_s, reachable, removed):
        _send(member, missed, report)


def _send(member: MemberServer, missed: MissedCopies, report: Report) -> None:
    def on_end(kind: object, *_: object) -> None:
        missed.on_end(report, kind == NOTED, runtime.monotonic())

    fields = report.owner, sorted(report.partitions)
    member.peers[report.to].call(MISSED, fields, on_end, on_end, member.settings.times.peer_s)
