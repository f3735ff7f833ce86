"""Parses a PostgreSQL DSN as libpq's manual and hosting services write it. Pure: no driver, no I/O.

    postgresql://shop:secret@db1:5432,db2:5432/shop?sslmode=verify-full&connect_timeout=10
    host=db1,db2 dbname=shop user=shop password='s e c r e t'

asyncpg parses only the first form, and ends a password at `#` or `?`. It also sends every unknown parameter to the
server, which then refuses the connection. So this module parses both forms by libpq's rules, and treats each of libpq's
own parameters in one of three ways:

- If the driver supports the parameter, it is passed on.
- If it makes no difference here, it is ignored. Lost connections are noticed without `keepalives`, text is always
  UTF-8, and only a server that accepts writes is used, whatever `target_session_attrs` says.
- If the driver cannot support it, a value that requires nothing is ignored, and any other value is an error.

All remaining parameters go to the server, so a DSN may contain any server setting.

Error messages quote parameter names, hosts and files, but never another value, because it may be a password.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode

from ..prepared.database import Misconfigured
from ..prepared.dsn import OF_APPLICATIONS, Host, host_of, parameters

_LOOKS_LIKE: Final = (
    "the DSN cannot be used; it should look like postgresql://user:password@host:5432/database, with / or @ in a "
    "password written as %2F or %40"
)

_SCHEMES: Final = frozenset({"postgres", "postgresql", "pgsql", "postgis"})
_PAIR: Final = re.compile(r"\s*(\w+)\s*=\s*('(?:[^'\\]|\\.)*'|(?:[^\s'\\]|\\.)*)(?=\s|$)", re.DOTALL)
_FILES: Final = ("sslrootcert", "sslcert", "sslkey", "sslcrl")
_DRIVER_S: Final = frozenset(
    {
        *("user", "password", "passfile", "dbname", "service", "sslmode", "sslpassword", "sslnegotiation", *_FILES),
        *("ssl_min_protocol_version", "ssl_max_protocol_version", "krbsrvname", "gsslib"),
    }
)
_NEEDLESS: Final = frozenset(
    {
        *("keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout"),
        *("fallback_application_name", "client_encoding", "target_session_attrs", "load_balance_hosts"),
        *("sslcompression", "sslsni", "gssdelegation", "max_protocol_version"),
        *OF_APPLICATIONS,
    }
)
_BEYOND_THE_DRIVER: Final[Mapping[str, frozenset[str]]] = {
    "gssencmode": frozenset({"disable", "prefer"}),
    "sslcertmode": frozenset({"allow"}),
    "min_protocol_version": frozenset({"3.0"}),
    "replication": frozenset({"false", "off", "no", "0"}),
    **dict.fromkeys(("require_auth", "requirepeer", "sslcrldir", "servicefile"), frozenset()),
    **dict.fromkeys(("scram_client_key", "scram_server_key"), frozenset()),
    **dict.fromkeys(("oauth_issuer", "oauth_client_id", "oauth_client_secret", "oauth_scope"), frozenset()),
}
"""The parameters that the driver does not support, each with the values that are safe to ignore."""

_ENCRYPTED: Final = frozenset({"require", "verify-ca", "verify-full"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """A parsed DSN.

    hosts: the candidates for the primary.
    driver: a DSN for the driver, without the hosts.
    settings: the parameters for the server.
    connect_within_s: the connection timeout; None if the DSN sets none.
    unbound: the DSN has `channel_binding=require`, which the driver does not support.
    system_roots: verify the server's certificate against the system's trust store.
    """

    hosts: tuple[Host, ...]
    driver: str
    settings: Mapping[str, str]
    connect_within_s: int | None
    unbound: bool
    system_roots: bool


def address_of(dsn: str) -> Address:
    """Reads a DSN. Raises `Misconfigured`."""
    if dsn.lower().startswith(("mysql:", "mysql+", "mariadb:", "mariadb+")):
        raise Misconfigured("the DSN is for MariaDB or MySQL, but this is a PostgreSQL participant")
    try:
        given = _parts(dsn) if "://" in dsn.partition("=")[0] else _pairs(dsn)
        given = {name: value for name, value in given.items() if value}
        hosts = _hosts(given)
        connect_within_s = int(given.pop("connect_timeout", "0"))
    except ValueError:
        raise Misconfigured(_LOOKS_LIKE) from None
    unbound = given.pop("channel_binding", "prefer") == "require"
    if unbound and given.get("sslmode") not in _ENCRYPTED:
        given["sslmode"] = "require"
    for name, harmless in _BEYOND_THE_DRIVER.items():
        if given.pop(name, None) not in (None, *harmless):
            raise Misconfigured(f"the DSN's {name} is not supported by the driver: remove it")
    system_roots = given.get("sslrootcert") == "system"
    if system_roots:
        del given["sslrootcert"]
    for name in _FILES:
        if name in given and not Path(given[name]).exists():
            raise Misconfigured(f"the DSN's {name} names a file that does not exist: {given[name]}")
    driver = {name: value for name, value in given.items() if name in _DRIVER_S}
    return Address(
        hosts=hosts,
        driver="postgresql://?" + urlencode(driver, quote_via=quote),
        settings={name: value for name, value in given.items() if name not in _DRIVER_S | _NEEDLESS},
        connect_within_s=connect_within_s if connect_within_s > 0 else None,
        unbound=unbound,
        system_roots=system_roots,
    )


def _parts(url: str) -> dict[str, str]:
    """The parameters that a URL stands for. Raises `ValueError`."""
    given = parameters(url, _SCHEMES)
    if (asked := given.pop("ssl", None)) is not None:  # as JDBC and asyncpg have it
        given.setdefault("sslmode", {"true": "require", "false": "disable"}.get(asked.lower(), asked))
    return given


def _pairs(text: str) -> dict[str, str]:
    """The parameters of `keyword=value ...`. Raises `ValueError`."""
    given, at = {}, 0
    text = text.strip()
    while at < len(text):
        match = _PAIR.match(text, at)
        if match is None:
            raise ValueError
        value = match[2][1:-1] if match[2].startswith("'") else match[2]
        given[match[1]] = re.sub(r"\\(.)", r"\1", value, flags=re.DOTALL)
        at = match.end()
    if not given:
        raise ValueError
    return given


def _hosts(given: dict[str, str]) -> tuple[Host, ...]:
    """Takes the hosts out of the parameters. Raises `ValueError`."""
    # A service file, which only the driver reads, takes precedence over the environment.
    elsewhere: Mapping[str, str] = {} if "service" in given else os.environ
    address = given.pop("hostaddr", None)
    names = (given.pop("host", None) or address or elsewhere.get("PGHOST", "")).split(",")
    ports = (given.pop("port", None) or elsewhere.get("PGPORT", "")).split(",")
    if len(ports) == 1:
        ports *= len(names)
    return tuple(host_of(name, port) for name, port in zip(names, ports, strict=True))
