"""Run the suite in contract.py with each kind of client over real sockets."""

import pytest

from tests.client.contract import CLAUSES, Clause
from tests.client.kinds import ByAsyncClient, ByClient, ByItself, ByLazyClient, Made
from tests.client.kinds import cluster as cluster  # a fixture
from tests.support.loopback import Threaded
from tests.support.loopback import run_for_real as run


@pytest.mark.extended
@pytest.mark.parametrize(
    "kind", [ByAsyncClient, ByClient, ByItself, pytest.param(ByLazyClient, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("clause", CLAUSES, ids=lambda clause: clause.__name__)
def test_each_kind_of_client_passes_the_common_suite(
    cluster: Threaded, kind: type[Made], clause: Clause
) -> None:
    async def scenario() -> None:
        make = kind(cluster)
        try:
            await clause(make)
        finally:
            await make.close()

    run(scenario(), 20)
