"""Django packages that patch `atomic` or rewrite SQL behave in a branch as they do in a plain transaction."""

import json
import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests import ROOT
from tests.support.django_orm import new_database
from tests.support.store_servers import RedisServer

pytest_plugins = ["tests.support.postgres"]
pytestmark = [
    pytest.mark.skipif(find_spec("cachalot") is None, reason="these packages are only in the `ci` extra"),
    pytest.mark.timeout(300),
]


def report_of(package, database, *more):
    program = [sys.executable, "-m", "tests.support.django_packages_process", package, json.dumps(database), *more]
    ran = subprocess.run(program, cwd=ROOT, capture_output=True, text=True, timeout=250, check=False)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)


@pytest.fixture
def redis_url(tmp_path_factory):
    with RedisServer(tmp_path_factory.mktemp("redis")).running() as server:
        yield server.url


@pytest.mark.parametrize("kind", ["postgres", "sqlite"])
@pytest.mark.parametrize("package", ["cachalot", "cacheops"])
def test_a_query_cache_shows_only_committed_rows(package, kind, request, tmp_path):
    more = [request.getfixturevalue("redis_url")] if package == "cacheops" else []
    report = report_of(package, new_database(kind, request, tmp_path), *more)
    reads = report.pop("reads")
    assert reads["atomic"] == [[98, 0], [98, 0], [100, 0], [100, 0]]
    assert reads == dict.fromkeys(reads, reads["atomic"])
    assert report == {"shared": [99, 98, 97, 100], "hooks": ["hook"]}


def test_hooks_and_cache_invalidations_run_as_their_tenant(request, tmp_path):
    report = report_of("tenants", new_database("postgres", request, tmp_path))
    assert report["operation"] == report["atomic"] == [99, ["acme"]]
    assert report["raw"] == ["public", "beta", "gamma"] * 2
    assert report["billing"] == ["public", "acme"] * 3


def test_packages_that_prepend_statements_work_in_an_operation(request, tmp_path):
    report = report_of("triggers", new_database("postgres", request, tmp_path))
    assert report["operation"] == report["atomic"] == [1, {"user": "a;b'\\"}, True, 1]
    assert report["events"] == ["10% off, %%, %s"] * 2
