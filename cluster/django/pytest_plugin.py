"""The pytest fixture `outlast_cluster`. Projects load it with `-p outlast.django.pytest_plugin`.

The plugin has no entry point, because pytest would then load it, and rewrite the assertions in all of Outlast, in every
project that merely has Outlast installed. pytest imports it before Django is set up, so its imports are deferred.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from .testing import Cluster

_MARK_PARAMETERS: Final = ("transaction", "reset_sequences", "databases", "serialized_rollback", "available_apps")
"""The parameters of pytest-django's mark `django_db`, in order."""


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give each test that uses the fixture real transactions, in the databases of all services."""
    using_it = [item for item in items if "outlast_cluster" in getattr(item, "fixturenames", ())]
    if not using_it:
        return
    if not hasattr(config.option, "ds"):  # pytest-django's option --ds
        raise pytest.UsageError("the fixture outlast_cluster needs pytest-django: pip install pytest-django")
    from django.core.exceptions import ImproperlyConfigured

    from outlast.participants.django.config import service_configs

    try:
        aliases = {each.service.using for each in service_configs()}
    except ImproperlyConfigured as error:
        raise pytest.UsageError(f"the fixture outlast_cluster cannot be used: {error}") from error
    for item in using_it:
        mark = item.get_closest_marker("django_db")
        given = {} if mark is None else dict(zip(_MARK_PARAMETERS, mark.args, strict=False), **mark.kwargs)
        databases = given.get("databases") or ["default"]
        if databases != "__all__":
            databases = sorted({*databases, *aliases})
        item.add_marker(pytest.mark.django_db(**given | {"transaction": True, "databases": databases}), append=False)


@pytest.fixture
def outlast_cluster(transactional_db: None) -> "Iterator[Cluster]":  # noqa: ARG001  # sets up the databases
    """Run a node and all services on the test databases. `outlast_cluster.settle()` waits for sagas and events."""
    from .testing import local_cluster

    with local_cluster() as cluster:
        yield cluster
