"""Creates the resource manager that a command line selects, with its database and the user's operations."""

import argparse
import importlib
import logging
import os
import traceback
from pathlib import Path

from outlast.coordinator.reading.files import text_in

from ..manager import ResourceManager
from ..mariadb.manager import MariaDbManager
from ..null import EventSink, NullManager
from ..operations import Operations
from ..postgres.manager import PostgresManager
from ..prepared.database import Misconfigured
from ..settings import SettingsError
from ..sqlite.manager import SqliteManager, SqliteSettings
from .arguments import read_dsn

_log = logging.getLogger(__name__)


def chosen_manager(arguments: argparse.Namespace, *, schema_at_every_start: bool = False) -> ResourceManager:
    """Creates the resource manager for `arguments.kind`. Raises `SettingsError` if the arguments are invalid.

    schema_at_every_start: run the SQL of `init_sql` whenever an SQLite database is opened, not only when it is new.
    """
    if arguments.kind == "null":
        return EventSink() if getattr(arguments, "only_events", False) else NullManager()
    try:
        if arguments.kind == "sqlite":
            return _sqlite(arguments, schema_at_every_start=schema_at_every_start)
        dsn, operations = read_dsn(arguments.dsn, arguments.dsn_file), load_operations(arguments.operations)
        unsafe = arguments.accept_unsafe
        if arguments.kind in ("mariadb", "mysql"):
            return MariaDbManager(dsn, operations, left_alone=arguments.leave_alone, accept_unsafe=unsafe)
        return PostgresManager(dsn, operations, schema=arguments.db_schema or "public", accept_unsafe=unsafe)
    except Misconfigured as error:
        raise SettingsError(str(error)) from error
    except OSError as error:
        raise SettingsError(f"{error.filename} cannot be read: {error.strerror}") from error


def _sqlite(arguments: argparse.Namespace, *, schema_at_every_start: bool) -> SqliteManager:
    operations = load_operations(arguments.operations)
    try:
        schema = "" if arguments.init_sql is None else text_in(arguments.init_sql)
    except UnicodeDecodeError as error:
        raise SettingsError(f"{arguments.init_sql} is not a text file: {error}") from error
    file: Path = arguments.database
    if not file.parent.is_dir():
        raise SettingsError(f"cannot open {file.name}: {file.parent} is not a directory")
    if not file.exists():  # a relative path means another file if the command runs in another directory
        _log.info("%s does not exist, so the participant starts with a new database", file.absolute())
    settings = SqliteSettings(left_alone=frozenset(arguments.leave_alone))
    if schema_at_every_start:
        return SqliteManager(file, operations, schema=schema, settings=settings)
    return SqliteManager(file, operations, first_schema=schema, settings=settings)


def load_operations(where: str) -> Operations:
    """Imports the `Operations` object at `module:name`. Raises `SettingsError`."""
    module, colon, name = where.partition(":")
    if not module or not colon or not name:
        raise SettingsError(f"--operations {where} is not MODULE:NAME, such as mypackage.stock:operations")
    try:
        imported = importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise SettingsError(
            f"--operations {where}: {error}; modules are looked up in the current directory and on PYTHONPATH"
        ) from error
    except Exception as error:  # whatever the user's own code raises
        raise SettingsError(f"--operations {where}: {type(error).__name__} {_place(error)}: {error}") from error
    try:
        found = getattr(imported, name)
    except AttributeError as error:
        raise SettingsError(f"--operations {where}: {error}") from error
    if not isinstance(found, Operations):
        raise SettingsError(
            f"--operations {where} is a {type(found).__name__}, not outlast.participants.operations.Operations"
        )
    return found


def _place(error: Exception) -> str:
    """Says where in the user's code the error was raised, skipping Outlast's frames and Python's import machinery."""
    ours = f"{Path(__file__).parents[1]}{os.sep}"
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith(("<frozen", ours)) and frame.filename != importlib.__file__
    ]
    return f"in {frames[-1].filename}, line {frames[-1].lineno}" if frames else "during import"
