from collections.abc import Iterator

import pytest
from cluster import Cluster

from quorate import Client


@pytest.fixture(scope="session")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    return Cluster(tmp_path_factory.mktemp("cluster"))


@pytest.fixture
def cluster(machines: Cluster) -> Cluster:
    machines.wait_whole()
    machines.root("delete", "--prefix", "shop/", "--yes", check=False)
    return machines


@pytest.fixture
def db(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client
