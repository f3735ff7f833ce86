"""Sets up a branch's session at the time when Django would set up a connection, because the setup may select a tenant.

Django sends `connection_created` at a connection's first query, and django-tenants sets the schema for each cursor. The
branch's own methods bypass Django, so they have to trigger both.
"""

import threading
from typing import Any

from django.db.backends.signals import connection_created

from .contexts import application_context, has_changed_since
from .driver import Driver
from .tenants import tenant_of


class ConnectionSetup:
    """Sends `connection_created` when the driver's `DatabaseWrapper` is first used."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self._wrapper = driver, driver.wrapper
        self._lock = threading.RLock()
        self._thread = threading.get_ident()
        self._is_due = True
        self._early_context: dict[Any, Any] | None = None
        """The context of a signal that may have been sent without the function's tenant."""
        self._public_schema = self._schema()
        self._has_left_public_schema = False
        self._ensure_connection = self._wrapper.ensure_connection
        self._wrapper.ensure_connection = self._before_django_sql
        driver.is_setting_up = False

    def send_early(self) -> None:
        """Sends the signal now, for a branch that cannot call `before_branch_sql`.

        The signal is sent again at the first query if a context variable has changed, because it may hold the tenant.
        """
        self._send_if_due()
        self._early_context = application_context()

    def before_branch_sql(self) -> None:
        """Prepares the session for SQL that bypasses Django. Any of the function's threads may call this."""
        with self._lock:
            self._wrapper.inc_thread_sharing()
            try:
                self._send_if_due()
                if self._has_left_public_schema or self._schema() != self._public_schema:
                    self._set_search_path()
            finally:
                self._wrapper.dec_thread_sharing()

    def _before_django_sql(self) -> None:
        self._ensure_connection()
        self._has_left_public_schema |= self._schema() != self._public_schema
        with self._lock:
            self._send_if_due()

    def _send_if_due(self) -> None:
        in_own_thread = threading.get_ident() == self._thread
        if in_own_thread and self._early_context is not None:
            self._is_due, self._early_context = has_changed_since(self._early_context), None
        if not self._is_due:
            return
        if not in_own_thread:  # a pool's thread lacks the function's context variables
            self._early_context = application_context()
        self._is_due, self._driver.is_setting_up = False, True
        try:
            connection_created.send(sender=type(self._wrapper), connection=self._wrapper)
        finally:
            self._driver.is_setting_up = False

    def _set_search_path(self) -> None:
        # django-tenants can cache the path, and does not know that a rollback of `branch.transaction()` reverts it.
        self._wrapper.search_path_set_schemas = None
        self._wrapper.cursor().close()
        self._wrapper.search_path_set_schemas = None

    def _schema(self) -> Any:
        return getattr(tenant_of(self._wrapper), "schema_name", None)
