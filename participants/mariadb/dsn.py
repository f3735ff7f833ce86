"""Parses and validates the DSN of a MariaDB or MySQL database."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from outlast.coordinator.reading.files import Unusable, path_of

from ..prepared.database import Misconfigured
from ..prepared.dsn import OF_APPLICATIONS, host_of, parameters
from .flavor import MARIADB, MYSQL, Flavor

_SCHEMES: Final = frozenset({"mariadb", "mysql", "mysql2"})
_TLS: Final = {
    "disabled": None,
    "preferred": None,
    "false": None,
    "required": "required",
    "true": "required",
    "verify_ca": "verify_ca",
    "verify_identity": "verify_identity",
}
"""The TLS mode for each value of `ssl-mode` or `ssl`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """The location of a database, and the credentials for it.

    tls: None, `required` (encrypt only), `verify_ca` (also verify the certificate), or `verify_identity` (also verify
        the host name).
    ssl_ca: the certificate of the CA. If None, the system's trusted CAs are used.
    flavor: the kind of server that is expected there. It names a server that does not answer.
    scheme: the DSN's scheme, including a SQLAlchemy driver, as in `mysql+pymysql`.
    """

    database: str
    user: str = "root"
    password: str = field(default="", repr=False)
    host: str = "127.0.0.1"
    port: int = 3306
    socket: str | None = None
    tls: str | None = None
    ssl_ca: Path | None = None
    flavor: Flavor = field(default=MARIADB, repr=False, compare=False)
    scheme: str = field(default="mariadb", repr=False, compare=False)

    @classmethod
    def parse(cls, url: str) -> Address:
        """Parses `mariadb://user:password@host:3306/database`, optionally with ?socket=PATH or ?ssl-ca=FILE.

        Percent signs and delimiters within a part must be percent-encoded (%25, %40 and so on). Raises `Misconfigured`.
        """
        if url.lower().startswith(("postgres:", "postgresql:", "postgresql+")):
            raise Misconfigured("the DSN is for PostgreSQL, but this is a MariaDB or MySQL participant")
        try:
            given = parameters(url, _SCHEMES)
            host = host_of(given.pop("host"))
            database = given.pop("dbname")
            if not database or "/" in database:
                raise ValueError
        except ValueError:
            raise Misconfigured(
                "the DSN cannot be used; the format is mariadb://user:password@host:3306/database or mysql://..., "
                "optionally with ?socket=PATH or ?ssl-ca=FILE, and a / in the password must be written as %2F"
            ) from None
        user, password = given.pop("user"), given.pop("password")
        # Frameworks spell option names with underscores, MariaDB's own programs with hyphens.
        options = {name.replace("-", "_"): value for name, value in given.items() if name not in OF_APPLICATIONS}
        try:
            socket, ca = (
                None if text is None else path_of(text)
                for text in (options.pop("socket", options.pop("unix_socket", None)), options.pop("ssl_ca", None))
            )
        except Unusable as error:
            raise Misconfigured(f"the DSN cannot be used: {error}") from error
        mode = options.pop("ssl_mode", options.pop("ssl", "disabled" if ca is None else "verify_identity"))
        if (mode := mode.lower().replace("-", "_")) not in _TLS:
            raise Misconfigured("the DSN's ssl-mode must be DISABLED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY")
        if options:
            raise Misconfigured(f"the DSN's {next(iter(options))} option is not supported by participants: remove it")
        if socket is None and host.name is not None and host.name.startswith("/"):
            socket = Path(host.name)
        return cls(
            database=database,
            user=user or "root",
            password=password,
            host=host.name or "127.0.0.1",
            port=host.port or 3306,
            socket=None if socket is None else str(socket),
            tls="verify_ca" if ca is not None and _TLS[mode] == "required" else _TLS[mode],
            ssl_ca=ca,
            flavor=MYSQL if url.lstrip().lower().startswith("mysql") else MARIADB,
            scheme=url.strip().partition("://")[0].lower(),
        )

    def __str__(self) -> str:
        return f"database {self.database} at {self.socket or f'{self.host}:{self.port}'}"
