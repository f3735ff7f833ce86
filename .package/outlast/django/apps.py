"""The app's configuration, which connects Outlast to `migrate` and to the system checks."""

from typing import Any, Final

import django
from django.apps import AppConfig
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db.backends.signals import connection_created
from django.db.models.signals import pre_migrate

_OLDEST_DJANGO: Final = (6, 1)


class OutlastConfig(AppConfig):  # type: ignore[misc]  # Django has no type annotations
    """The app `outlast.django`."""

    name = "outlast.django"
    label = "outlast"
    verbose_name = "Outlast"

    def ready(self) -> None:
        """Register the checks and the signal receivers."""
        if django.VERSION < _OLDEST_DJANGO:
            raise ImproperlyConfigured(
                f"outlast.django needs Django 6.1 or later, but {django.get_version()} is installed"
            )
        from outlast.participants.django.checks import check_databases, check_deployment, check_setting
        from outlast.participants.django.tables import before_migrate

        checks.register(check_setting, self.label)
        checks.register(check_databases, self.label, checks.Tags.database)
        checks.register(check_deployment, self.label, deploy=True)
        pre_migrate.connect(before_migrate, sender=self)
        connection_created.connect(_watch_for_locked_rows)


def _watch_for_locked_rows(connection: Any, **_options: Any) -> None:
    if connection.vendor != "sqlite":
        return
    from outlast.participants.django.sqlite_locks import translate_lock_errors

    if translate_lock_errors not in connection.execute_wrappers:
        # Not appended: a connection may open inside an `execute_wrapper` block, which ends by removing the last entry.
        connection.execute_wrappers.insert(0, translate_lock_errors)
