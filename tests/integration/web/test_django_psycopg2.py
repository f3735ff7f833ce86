"""A Django connection that uses psycopg2 behaves in `enlist` as it does in `atomic`."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytest_plugins = ["tests.support.postgres"]

PROGRAM = [sys.executable, "-m", "tests.support.django_psycopg2_process"]
ROOT = Path(__file__).parents[3]


@pytest.mark.skipif(find_spec("psycopg2") is None, reason="psycopg2 is only in the `ci` extra")
def test_enlisted_psycopg2_connection_behaves_like_an_atomic_block(dsn: str) -> None:
    ran = subprocess.run([*PROGRAM, dsn], cwd=ROOT, capture_output=True, text=True, timeout=100, check=False)
    assert ran.returncode == 0, ran.stderr
    report = json.loads(ran.stdout)
    assert report["driver"] == "psycopg2"

    expected = report["atomic"]
    assert expected["commit"] == {
        "raised": None,
        "rows": [1],
        "hooks": [["first", [1]], ["second", [1]]],
        "rows afterwards": [1, 10],
        "reused": True,
    }
    # A deferred constraint is checked when the branch is prepared, so its violation aborts the transaction.
    assert expected["deferred_constraint"]["raised"] == "IntegrityError"
    expected["deferred_constraint"]["raised"] = "TransactionAborted from IntegrityError"
    assert report["enlist"] == expected
