"""Carries the current tenant of django-tenants over to the thread that runs commit hooks.

The tenant belongs to a thread's connection. It selects the schema of a hook's queries, and usually its cache keys too.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import connections


def tenant_of(connection: Any) -> Any:
    """Returns the connection's current tenant, or None without django-tenants."""
    return getattr(connection, "tenant", None) if hasattr(connection, "set_tenant") else None


def as_tenant(alias: str, tenant: Any, function: Callable[[], object]) -> Callable[[], object]:
    """Returns a function that calls `function` with `tenant` as the tenant of the database `alias`."""
    return function if tenant is None else partial(_call_as, alias, tenant, function)


def _call_as(alias: str, tenant: Any, function: Callable[[], object]) -> object:
    connection = connections[alias]
    previous = connection.tenant
    connection.set_tenant(tenant)
    try:
        return function()
    finally:
        connection.set_tenant(previous)


class UsedTenants:
    """An execute wrapper that records the tenants for which a connection has run statements, by schema."""

    def __init__(self) -> None:
        self.by_schema: dict[str, Any] = {}

    def __call__(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        """Runs the statement."""
        tenant = context["connection"].tenant
        self.by_schema[tenant.schema_name] = tenant
        return execute(sql, parameters, many, context)
