"""Carries the current tenant of django-tenants over to the thread that runs commit hooks.

The tenant belongs to a thread's connection. It selects the schema of a hook's queries, and usually its cache keys too.
"""

from collections.abc import Callable, Mapping
from typing import Any

from django.db import connections


def tenant_of(connection: Any) -> Any:
    """Returns the connection's current tenant, or None without django-tenants."""
    return getattr(connection, "tenant", None) if hasattr(connection, "set_tenant") else None


def current_tenants() -> dict[str, Any]:
    """Returns the tenants of this thread's connections, by alias."""
    return {each.alias: each.tenant for each in connections.all(initialized_only=True) if tenant_of(each) is not None}


def select_tenants(tenants: Mapping[str, Any]) -> None:
    """Selects these tenants, by alias, and the public schema on this thread's other connections."""
    for alias in tenants.keys() | current_tenants().keys():
        if alias not in tenants:
            connections[alias].set_schema_to_public()
        elif connections[alias].tenant is not tenants[alias]:  # a switch clears Django's cache of content types
            connections[alias].set_tenant(tenants[alias])


def as_tenants(tenants: Mapping[str, Any], function: Callable[[], object]) -> Callable[[], object]:
    """Returns a function that calls `function` with these tenants selected, and then restores the previous ones."""

    def call() -> object:
        previous = current_tenants()
        select_tenants(tenants)
        try:
            return function()
        finally:
            select_tenants(previous)

    return call


class UsedTenants:
    """An execute wrapper that records the tenants for which a connection has run statements, by schema."""

    def __init__(self) -> None:
        self.by_schema: dict[str, Any] = {}

    def __call__(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        """Runs the statement."""
        tenant = context["connection"].tenant
        self.by_schema[tenant.schema_name] = tenant
        return execute(sql, parameters, many, context)
