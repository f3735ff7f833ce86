"""The app `outlast.django`, in the project of `outlast init --django`: on each database, and with its commands."""

import asyncio
import shutil
import signal

import pytest

from outlast import SyncClient
from outlast.cluster.local.ports import _reserve, free_ports, is_free
from tests import ROOT
from tests.support.database_folders import new_postgres
from tests.support.django_project import Project
from tests.support.waiting import wait_until

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

PENDING_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("billing", "0001_initial")]
"""


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mariadb", "mysql"])
def test_the_tests_of_the_example_and_of_the_app_pass(project, kind, request):
    if kind != "sqlite":
        project.use(request.getfixturevalue(kind))
    project.append("boxoffice/settings.py", "PASSWORD_HASHERS = ['django.contrib.auth.hashers.MD5PasswordHasher']")
    shutil.copy(ROOT / "tests/support/django_app_cases.py", project.folder / "seats/test_app.py")
    output = project.run("-m", "pytest", "-q", "--tb=short", "--disable-plugin-autoload", "-p", "django")
    assert "skipped" not in output
    assert "warning" not in output


def test_checks_report_a_server_without_prepared_transactions_or_durability(project):
    server = new_postgres(settings={"max_prepared_transactions": "0", "fsync": "off"})
    try:
        asyncio.run(server.start())
        project.use(server)
        output = project.run("manage.py", "migrate", "--database", "billing")
        refusal = project.run("manage.py", "outlast_serve", "billing", status=1)
    finally:
        asyncio.run(server.kill())
        server.remove()
    assert "billing: (outlast.W001) max_prepared_transactions is 0" in output
    assert "billing: (outlast.W002)" in output
    assert "CommandError: the service billing cannot be served: fsync is off" in refusal


def test_a_cluster_for_tests_refuses_real_databases(project):
    code = (
        "from django.test.utils import setup_test_environment; setup_test_environment()\n"
        "from outlast.django.testing import local_cluster; local_cluster().__enter__()"
    )
    assert "default.sqlite3, which is not a test database" in project.run("manage.py", "shell", "-c", code, status=1)


def first_of_two_ports():
    """A node also needs the port after its own, so that one is reserved too. None if it is taken."""
    (port,) = free_ports(1)
    return port if is_free(port + 1) and _reserve(port + 1) else None


def test_the_development_command_reloads_and_survives_a_syntax_error(project):
    port = wait_until(first_of_two_ports, "two consecutive free ports")
    url = f"http://127.0.0.1:{port}"
    project.append("boxoffice/settings.py", f"OUTLAST['NODES'] = [{url!r}]")
    project.migrate_and_fill(seats=1, cents=1)
    project.append("billing/migrations/0002_later.py", PENDING_MIGRATION)
    models = project.folder / "seats/models.py"
    original = models.read_text()
    with project.running("outlast_dev") as dev, SyncClient([url], patience_s=60) as client:
        dev.wait_for("registered as billing")
        assert "for: billing. Run 'python manage.py migrate --database billing'" in dev.output
        models.write_text(f"{original}\nclass")
        dev.wait_for("SyntaxError")

        project.append("seats/services.py", "@seats.operation\ndef shows(branch) -> int: return Show.objects.count()")
        models.write_text(original)
        dev.wait_for("registered as billing", times=2)
        txn = client.submit([{"participant": "seats", "payload": {"op": "shows"}}], timeout_s=60, or_raise=True)
        assert txn.branch("seats").result == 1

        dev.process.send_signal(signal.SIGINT)
        assert dev.process.wait(60) == 0
    assert is_free(port)


def test_django_is_imported_only_for_its_users(project):
    code = (
        "import sys, outlast.testing, outlast.cluster.cli, outlast.participants.server; print('django' in sys.modules)"
    )
    assert project.run("-c", code) == "False\n"


def test_atomic_and_migrate_use_the_configured_schema(project, postgres):
    project.use(postgres)
    project.append("boxoffice/settings.py", "OUTLAST['SCHEMA'] = 'bookkeeping'")
    shutil.copy(ROOT / "tests/support/django_app_cases.py", project.folder / "seats/test_app.py")
    case = "seats/test_app.py::test_atomic_commits_in_both_databases_or_in_neither"
    assert "1 passed" in project.run("-m", "pytest", "-q", "--disable-plugin-autoload", "-p", "django", case)
