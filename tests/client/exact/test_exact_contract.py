"""Run the suite in exact_contract.py with each kind of client over real sockets."""

from collections.abc import Iterator

import pytest

from tests.client.contract import Clause
from tests.client.exact.exact_contract import CLAUSES
from tests.client.kinds import SETTINGS, ByAsyncClient, ByClient, ByItself, ByLazyClient, Made
from tests.support.loopback import Threaded
from tests.support.loopback import run_for_real as run


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("exact"), settings=SETTINGS) as threaded:
        yield threaded


@pytest.mark.extended
@pytest.mark.parametrize(
    "kind", [ByAsyncClient, ByClient, ByItself, pytest.param(ByLazyClient, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("clause", CLAUSES, ids=lambda clause: clause.__name__)
def test_each_kind_of_client_passes_the_contract_tests_for_linearizable_keys(
    cluster: Threaded, kind: type[Made], clause: Clause
) -> None:
    async def scenario() -> None:
        make = kind(cluster)
        try:
            await clause(make)
        finally:
            await make.close()

    run(scenario(), 60)
