"""Rejects a statement that is not SQL text, for which the drivers' own errors would not name the cause."""

from string.templatelib import Template


def require_sql_text(sql: object) -> None:
    """Raises `TypeError` unless `sql` is a string."""
    if isinstance(sql, str):
        return
    message = f"the branch needs SQL as a string, but got an object of type {type(sql).__name__}"
    if any(base.__module__.startswith("sqlalchemy.") for base in type(sql).__mro__):
        message += "; run SQLAlchemy statements with session.execute() in a branch.session() block"
    elif isinstance(sql, Template):
        message += "; use placeholders and pass the values as arguments, instead of a t-string"
    raise TypeError(message)
