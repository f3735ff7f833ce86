"""Chooses between SQLAlchemy's dialects `mysql` and `mariadb`, which both work with a MariaDB server.

Each dialect silently ignores the options and type variants that name the other. An operation's session must therefore
use the same dialect as the rest of the application, and only the DSN can say which one that is.
"""

import logging
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Connection, Delete, Update

if TYPE_CHECKING:
    from ..mariadb.dsn import Address
    from ..mariadb.flavor import Flavor

_log = logging.getLogger(__name__)

DIALECTS: Final = ("mysql", "mariadb")


def dialect_name(flavor: "Flavor", address: "Address | None") -> str:
    """The dialect for a server of this kind."""
    name = flavor.name.lower()
    if name == "mysql" or address is None or not address.scheme.startswith("mysql"):
        return name
    if "+" in address.scheme:
        return "mysql"
    # A plain mysql:// URL may come from any framework, and programs written for 0.2.0 rely on `mariadb` with it.
    _warn_of_plain_url()
    return name


@cache
def _warn_of_plain_url() -> None:
    _log.warning(
        "branch.session() uses SQLAlchemy's dialect mariadb, which ignores type variants and options for mysql. If "
        "your application uses the dialect mysql, begin the DSN with mysql+pymysql://; otherwise, with mariadb://"
    )


def keep_limit(connection: Connection, statement: Any, many: Any, parameters: Any, _options: Any) -> tuple[Any, ...]:
    """Applies a row limit that was written for the other dialect. Ignoring it would change every matching row."""
    if isinstance(statement, Update | Delete):
        own, given = f"{connection.dialect.name}_limit", dict(statement.dialect_kwargs)
        limits = [limit for name in DIALECTS if (limit := given.get(f"{name}_limit")) is not None]
        if limits and given.get(own) is None:
            statement = statement.with_dialect_options(**{own: limits[0]})
    return statement, many, parameters
