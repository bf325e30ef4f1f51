"""Tests that a restarted coordinator reuses its port unless another process has taken it."""

import socket

from dynamo_ray.actors.coordinator import old_port
from dynamo_ray.core.membership.membership import COORDINATOR_ROLE, MemberRecord, View
from dynamo_ray.core.membership.pool import leave_record

HOST = "127.0.0.1"


def test_restarted_coordinator_reuses_old_port_if_free() -> None:
    with socket.create_server((HOST, 0)) as taken:
        port = taken.getsockname()[1]
        record = MemberRecord(b"1" * 14, 0, b"c" * 8, COORDINATOR_ROLE, "c1", HOST, port)
        view = View().with_records([leave_record(record, 1)])
        assert old_port(view, "c1", HOST) == 0
    assert old_port(view, "c1", HOST) == port
    assert old_port(view, "c2", HOST) == old_port(View(), "c1", HOST) == 0
