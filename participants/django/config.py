"""Reads and validates the Django setting `OUTLAST`. It is read on every use, so that tests can override it."""

import difflib
import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.module_loading import import_string

from outlast.coordinator.reading.addresses import Misspelt, node_url

from ..manager import ResourceManager
from ..settings import ServerSettings, SettingsError
from .service import Service

DEFAULT_NODES: Final = ("http://127.0.0.1:7001",)
"""The node that `manage.py outlast_dev` runs."""

_TEXT: Final = ((str,), "a string")
_FILE: Final = ((str, os.PathLike), "a path")
_FLAG: Final = ((bool,), "True or False")
_LIST: Final = ((list, tuple), "a list")

_Types = Mapping[str, tuple[tuple[type, ...], str]]
"""For each key of a dictionary, the classes of its value and their description."""

_SHARED: Final[_Types] = {
    "TOKEN": _TEXT,
    "HOST": _TEXT,
    "CERTIFICATE": _FILE,
    "KEY": _FILE,
    "CLIENT_CA": _FILE,
    "PARTICIPANT_TOKEN": ((str, list, tuple), "a string, or a list of strings"),
    "EXCEPTION_MESSAGES": _FLAG,
    "ACCEPT_UNSAFE": _FLAG,
    "SCHEMA": _TEXT,
    "LEAVE_ALONE": _LIST,
    "LIMITS": ((dict,), "a dictionary"),
}
"""The options of a service that can also be set for all services at once."""

_OF_SERVICE: Final[_Types] = {**_SHARED, "PORT": ((int,), "an integer"), "URL": _TEXT}
_OF_PROJECT: Final[_Types] = {
    **_SHARED,
    "NODES": _LIST,
    "CA": _FILE,
    "TESTS_USE_NODES": _FLAG,
    "SERVICES": ((list, tuple, dict), "a list of import paths, or a dictionary from import paths to options"),
}


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """How the project reaches its cluster."""

    nodes: tuple[str, ...]
    token: str | None = field(repr=False)
    ca: Path | None
    used_by_tests: bool


@dataclass(frozen=True, slots=True)
class ServiceConfig:
    """An entry of `SERVICES`: the service, and its options including the project's defaults."""

    service: Service
    options: Mapping[str, Any] = field(repr=False)

    @property
    def schema(self) -> str:
        """The PostgreSQL schema of Outlast's tables."""
        return str(self.options.get("SCHEMA", "public"))

    def manager(self, *, for_tests: bool = False) -> ResourceManager:
        """Creates the resource manager, without connecting. Tests accept a server that is not durable."""
        unsafe = for_tests or self.options.get("ACCEPT_UNSAFE", False)
        left_alone = frozenset(self.options.get("LEAVE_ALONE", ()))
        match connections[self.service.using].vendor:
            case "postgresql":
                from ..prepared.settings import PreparedSettings

                limits = self._limits(PreparedSettings)
                return self.service.manager(schema=self.schema, settings=limits, accept_unsafe=unsafe)
            case "mysql":
                from ..mariadb.settings import MariaDbSettings

                limits = self._limits(MariaDbSettings)
                return self.service.manager(left_alone=left_alone, settings=limits, accept_unsafe=unsafe)
            case "sqlite":
                from ..sqlite import SqliteSettings

                return self.service.manager(settings=self._limits(SqliteSettings, left_alone=left_alone))
        return self.service.manager()  # raises the error for an unsupported database

    def _limits(self, kind: type[Any], **defaults: Any) -> Any:
        where, given = f"LIMITS of the service {self.service.name}", self.options.get("LIMITS", {})
        for name in given:
            _require_known(name, [each.name for each in fields(kind)], where)
        try:
            return kind(**defaults | given)
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"{where}: {error}") from error

    def server_settings(self, cluster: ClusterConfig) -> ServerSettings:
        """The settings of the service's HTTP server."""
        tokens = self.options.get("PARTICIPANT_TOKEN", ())
        newest, *older = [tokens] if isinstance(tokens, str) else tokens or [None]
        try:
            return ServerSettings(
                name=self.service.name,
                exception_messages=self.options.get("EXCEPTION_MESSAGES", settings.DEBUG is True),
                coordinators=cluster.nodes,
                coordinator_token=self.options.get("TOKEN"),
                coordinator_ca=cluster.ca,
                caller_token=newest,
                older_caller_tokens=tuple(older),
                certificate=_path(self.options.get("CERTIFICATE")),
                key=_path(self.options.get("KEY")),
                client_ca=_path(self.options.get("CLIENT_CA")),
            )
        except SettingsError as error:
            raise ImproperlyConfigured(f"the options of the service {self.service.name}: {error}") from error


def cluster_config() -> ClusterConfig:
    """Returns the cluster's part of the setting, without importing any service. Raises `ImproperlyConfigured`."""
    given = _setting()
    nodes = []
    for url in given.get("NODES", DEFAULT_NODES):
        try:
            nodes.append(node_url(str(url)))
        except Misspelt as error:
            raise ImproperlyConfigured(
                f"OUTLAST['NODES'] must list URLs such as {DEFAULT_NODES[0]}, not {url!r}: {error}"
            ) from error
    if not nodes:
        raise ImproperlyConfigured(f"OUTLAST['NODES'] is empty: list the nodes' URLs, such as {DEFAULT_NODES[0]}")
    return ClusterConfig(tuple(nodes), given.get("TOKEN"), _path(given.get("CA")), given.get("TESTS_USE_NODES", False))


def service_configs() -> tuple[ServiceConfig, ...]:
    """Imports the project's services. Raises `ImproperlyConfigured`, and the exceptions of the imported modules."""
    given = _setting()
    listed = given.get("SERVICES", ())
    defaults = {key: value for key, value in given.items() if key in _SHARED}
    found: dict[str, ServiceConfig] = {}
    for path in listed:
        service = _imported(path)
        if service.name in found:
            raise ImproperlyConfigured(f"OUTLAST['SERVICES'] has two services named {service.name}: rename one")
        if service.using not in connections:
            raise ImproperlyConfigured(
                f"the service {service.name} uses the database {service.using!r}, which is not in DATABASES"
            )
        own = _checked(listed[path], _OF_SERVICE, f"OUTLAST['SERVICES'][{path!r}]") if isinstance(listed, dict) else {}
        found[service.name] = ServiceConfig(service, defaults | own)
    return tuple(found.values())


def service_on(alias: str) -> ServiceConfig:
    """Returns the first service that uses a database. Raises `ImproperlyConfigured` if there is none."""
    for config in service_configs():
        if config.service.using == alias:
            return config
    raise ImproperlyConfigured(
        f"no service in OUTLAST['SERVICES'] uses the database {alias!r}, so nothing would deliver its events or finish "
        f"its transactions. Add a Service(NAME, using={alias!r}), which needs no operations, or choose another database"
    )


def _setting() -> dict[str, Any]:
    if not hasattr(settings, "OUTLAST"):
        raise ImproperlyConfigured(
            "the setting OUTLAST is missing: add OUTLAST = {'SERVICES': [...]}; see `outlast help DJANGO`"
        )
    return _checked(settings.OUTLAST, _OF_PROJECT, "OUTLAST")


def _checked(given: object, types: _Types, where: str) -> dict[str, Any]:
    """Validates a dictionary. A value of None counts as missing, so that `os.environ.get` can supply it."""
    if not isinstance(given, Mapping):
        raise ImproperlyConfigured(f"{where} must be a dictionary, not {type(given).__name__}")
    for key, value in given.items():
        _require_known(key, types, where)
        classes, description = types[key]
        if value is not None and not isinstance(value, classes):
            raise ImproperlyConfigured(f"{where}[{key!r}] must be {description}, not {type(value).__name__}")
    return {key: value for key, value in given.items() if value is not None}


def _require_known(key: object, known: Collection[str], where: str) -> None:
    if key not in known:
        spellings = {name.lower(): name for name in known}
        close = difflib.get_close_matches(str(key).lower(), spellings, n=1)
        hint = f"did you mean {spellings[close[0]]!r}?" if close else f"the keys are {', '.join(sorted(known))}"
        raise ImproperlyConfigured(f"{where} has the unknown key {key!r}; {hint}")


def _imported(path: object) -> Service:
    example = "such as 'seats.services.seats'"
    if not isinstance(path, str):
        raise ImproperlyConfigured(f"OUTLAST['SERVICES'] must list import paths, {example}, not {path!r}")
    try:
        found = import_string(path)
    except ImportError as error:
        raise ImproperlyConfigured(
            f"{path!r} in OUTLAST['SERVICES'] cannot be imported: {error}. Name a Service object, {example}"
        ) from error
    if not isinstance(found, Service):
        raise ImproperlyConfigured(
            f"{path!r} in OUTLAST['SERVICES'] is of type {type(found).__name__}. Name a Service object, {example}"
        )
    return found


def _path(value: str | os.PathLike[str] | None) -> Path | None:
    return None if value is None else Path(value)
