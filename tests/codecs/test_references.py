"""No codec stores Ray's references to objects, whose reader could wait for ever."""

from __future__ import annotations

import pytest

from dynamo_ray import WrongTypeError, codec


def assert_refused(reference, advice):
    for name, value in [
        ("objects", {"model": [reference]}),
        ("cloudpickle", reference),
        ("cloudpickle", {"model": [reference]}),
        ("cloudpickle", lambda: reference),
    ]:
        with pytest.raises(WrongTypeError, match=advice):
            codec(name).encode(value)


@pytest.mark.extended
def test_reference_to_an_object_is_refused_but_its_class_is_not():
    import ray

    assert_refused(ray.ObjectRef.from_random(), r"ray\.get\(\)")
    assert codec("cloudpickle").decode(codec("cloudpickle").encode(ray.ObjectRef)) is ray.ObjectRef


def test_own_class_with_the_name_of_a_reference_is_pickled():
    value = type("ObjectRef", (), {"size": 7})()
    assert codec("cloudpickle").decode(codec("cloudpickle").encode(value)).size == 7


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.usefixtures("ray_here")
def test_live_reference_is_refused_but_an_actors_handle_works():
    import ray

    @ray.remote(num_cpus=0)
    class Counter:
        def count(self):
            return 1

    @ray.remote(num_cpus=0)
    def use(stored):
        return ray.get(codec("cloudpickle").decode(stored).count.remote(), timeout=30)

    actor = Counter.remote()
    try:
        assert_refused(ray.put(1), r"ray\.get\(\)")
        assert_refused(actor.count.remote(), r"ray\.get\(\)")
        stored = codec("cloudpickle").encode(actor)
        assert ray.get(use.remote(stored), timeout=60) == 1
    finally:
        ray.kill(actor)
