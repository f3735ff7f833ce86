"""Special cases for SQLModel's `table=True` classes, which are both Pydantic models and SQLAlchemy entities.

Such a class skips validation when Pydantic builds it, so a `Decimal` field would keep its JSON string. Its dump also
leaves out relationships and expired attributes without an error.
"""

from typing import Any


def is_table_model(kind: object) -> bool:
    """Whether `kind` is such a class."""
    return isinstance(kind, type) and hasattr(kind, "__sqlmodel_relationships__") and hasattr(kind, "__mapper__")


def unsaved_relationship(instance: Any) -> str | None:
    """Returns the name of a filled relationship of a new object. Its rows exist only in the sender's memory."""
    if not is_table_model(type(instance)) or not instance._sa_instance_state.transient:  # noqa: SLF001
        return None
    return next((name for name in instance.__sqlmodel_relationships__ if vars(instance).get(name)), None)


def load_expired(instance: Any) -> None:
    """Reloads an object that a commit has expired. Raises SQLAlchemy's error if it has left its session."""
    if is_table_model(type(instance)) and instance._sa_instance_state.expired:  # noqa: SLF001
        for name in type(instance).model_fields:
            getattr(instance, name)
