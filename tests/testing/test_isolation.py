"""A test never reaches the developer's cluster, for which a second one in this process stands."""

import pytest

import dynamo_ray
from dynamo_ray import ClusterNotFoundError, connect
from dynamo_ray.profiles.files import Profile, load_profile, save_profile
from dynamo_ray.testing import InProcessCluster
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended


def test_cluster_of_the_same_name_is_untouched(tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    with Threaded(tmp_path, nodes=3, coordinators=1) as real:
        token = real.cluster.token
        save_profile(Profile("shop", real.cluster.config.cluster_id.hex(), real.address, token))
        monkeypatch.setenv("DYNAMO_RAY_CLUSTER", "shop")
        monkeypatch.setenv("DYNAMO_RAY_TOKEN", token)
        with connect("shop") as earlier, connect(address=real.address) as by_address:
            earlier.put("a", b"real")
            with InProcessCluster():
                leftover = connect("shop")
                clients = earlier, by_address, leftover, connect(), connect(address=real.address)
                for client in clients:
                    client.put("a", b"test")
                assert load_profile("shop") is None  # nor would a subprocess find it
            for client in clients:  # as in the teardown of another fixture
                with client, pytest.raises(ClusterNotFoundError, match="hides"):
                    client.delete("a")
        with connect("shop") as later:
            assert later.get("a").values == (b"real",)


def test_calls_that_manage_clusters_are_refused(dynamo_ray_cluster):
    # The arguments are invalid, so that no Ray can start if the guard is broken.
    for call in dynamo_ray.start, dynamo_ray.delete_cluster:
        with pytest.raises(dynamo_ray.BadRequestError, match="real clusters"):
            call("shop", data_dir="$NOWHERE")
    with pytest.raises(dynamo_ray.BadRequestError, match="real clusters"):
        dynamo_ray.attach("no name")


def test_application_with_a_read_only_token_in_its_environment_cannot_write(monkeypatch):
    with InProcessCluster() as other:
        token = other.read_only_token
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", token)
    with InProcessCluster(), pytest.raises(dynamo_ray.ReadOnlyTokenError):
        connect("shop").put("a", b"")
