"""`python -m outlast.participants`: serves a participant from the command line."""

import argparse
from collections.abc import Sequence

from outlast.coordinator.serving.long_lived import freeze_imported_modules

from .cli.argument_types import a_path
from .cli.arguments import (
    add_leave_alone,
    add_mariadb_arguments,
    add_postgres_arguments,
    add_server_arguments,
    serve_or_explain,
    server_settings,
)
from .cli.managers import chosen_manager, load_operations
from .settings import SettingsError

__all__ = ["add_server_arguments", "load_operations", "main", "server_settings"]


def main(argv: Sequence[str] | None = None) -> int:
    """Serves a participant until SIGTERM, and returns the exit status."""
    parser = argparse.ArgumentParser(prog="python -m outlast.participants", description=__doc__)
    kinds = parser.add_subparsers(dest="kind", required=True)
    null = kinds.add_parser("null", help="store nothing, vote yes and acknowledge everything; for benchmarks")
    add_server_arguments(null)
    sqlite = kinds.add_parser("sqlite", help="run your named operations against an SQLite database")
    sqlite.add_argument("database", type=a_path)
    sqlite.add_argument("--schema", dest="init_sql", type=a_path, help="an SQL script that runs at every start")
    add_leave_alone(sqlite)
    add_server_arguments(sqlite)
    postgres = kinds.add_parser("postgres", help="run your named operations against a PostgreSQL database")
    add_postgres_arguments(postgres)
    add_server_arguments(postgres)
    mariadb = kinds.add_parser(
        "mariadb", aliases=["mysql"], help="run your named operations against a MariaDB or MySQL database"
    )
    add_mariadb_arguments(mariadb)
    add_server_arguments(mariadb)
    for kind in (sqlite, postgres, mariadb):
        kind.add_argument("--operations", required=True, metavar="MODULE:NAME", help="your Operations object")
        kind.add_argument(
            "--name",
            dest="participant_name",
            help="the name under which the participant is registered; needed to publish events",
        )
    arguments = parser.parse_args(argv)
    try:
        manager = chosen_manager(arguments, schema_at_every_start=True)
    except SettingsError as error:
        parser.error(str(error))
    return serve_or_explain(manager, arguments)


if __name__ == "__main__":
    freeze_imported_modules()
    raise SystemExit(main())
