"""Tests of `where`, which shows the nodes that store a key."""

import pytest

from tests.cli.conftest import Command, soon
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended


def test_where_shows_partition_and_owners_of_key(dr: Command, carts: Threaded) -> None:
    place = dr("where", "cart:1", "--json").json
    assert place["owners"] == carts.cluster.owners_of(b"cart:1")
    assert len(place["stand_ins"]) == 2
    assert dr("where", "").err == dr("get", "").err != ""
    text = dr("where", "cart:1").out.decode()
    assert f"partition  {place['partition']}" in text
    assert " ".join(place["owners"]) in text


def test_where_labels_a_replica_that_is_suspected_to_be_down(
    dr: Command, fragile: Threaded
) -> None:
    owner = fragile.cluster.owners_of(b"k")[0]
    fragile.run(fragile.cluster.kill_node(owner))
    marked = f"{owner} (suspected)".encode()
    assert marked in soon(lambda: dr("where", "k"), lambda place: marked in place.out).out
