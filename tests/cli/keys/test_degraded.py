"""`put` and `delete` warn if the read before their write was degraded (cli.md)."""

import pytest

from dynamo_ray import AsyncClient, connect
from dynamo_ray.testing import InProcessCluster

pytestmark = pytest.mark.extended

WARNING = "degraded: fewer owners than R answered"


@pytest.fixture(params=["deleted", "absent"])
def hidden_cart(request, monkeypatch):
    """A shared set that only the other side of a split has. The split ends after the next get."""
    get = AsyncClient.get

    async def get_and_heal(*arguments, **options):
        try:
            return await get(*arguments, **options)
        finally:
            monkeypatch.setattr(AsyncClient, "get", get)  # `heal` reads too
            cluster.heal()

    # The cluster resets the variable when it ends, so the patch must be undone before that.
    with InProcessCluster() as cluster, connect() as client, monkeypatch.context() as patch:
        if request.param == "deleted":
            client.delete("cart", w=3)
        cluster.split()
        client.shared_set("cart").add("tea")
        cluster.switch_side()
        monkeypatch.setattr(AsyncClient, "get", get_and_heal)
        patch.setenv("DYNAMO_RAY_TOKEN", cluster.token)
        yield "--address", cluster.address


@pytest.mark.parametrize("command", [("put", "cart", "plain"), ("delete", "cart")], ids=" ".join)
def test_write_warns_if_its_check_for_a_shared_value_was_degraded(dr, hidden_cart, command):
    first, second = dr(*command, *hidden_cart), dr(*command, *hidden_cart)
    assert (first.code, second.code) == (0, 0)
    assert WARNING in first.err and "held nothing" not in first.err
    assert "degraded" not in second.err


def test_delete_does_not_say_from_a_degraded_read_that_the_key_held_nothing(dr, hidden_cart):
    assert "deleted" in dr("delete", "cart", "--force", *hidden_cart).err
    assert "held nothing" in dr("delete", "cart", "--force", *hidden_cart).err
