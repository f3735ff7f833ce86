"""Opens a connection to a MariaDB or MySQL server, and sets the session's isolation level and timeouts."""

import asyncio
import math
import ssl
from typing import Any

import asyncmy
import asyncmy.errors
from asyncmy.constants import CLIENT

from ..calls.drivers import mark_as_own
from ..manager import unreachable
from ..prepared.database import Misconfigured
from ..prepared.settings import PreparedSettings
from .dsn import Address
from .errors import ACCESS_DENIED, PLUGIN_NOT_LOADED, code_of, said
from .flavor import MARIADB, flavor_of, require_supported
from .session import GRACE_S, Session


def lock_within_s(settings: PreparedSettings) -> int:
    """Returns the lock timeout in whole seconds, as the server requires."""
    return max(1, int(settings.lock_within_s))


async def connect(address: Address, settings: PreparedSettings, *, first: bool = False) -> Session:
    """Returns a configured connection. Raises `Unavailable`.

    first: this is the connection at startup, so errors that a retry cannot fix raise `Misconfigured` instead.
    """
    where: dict[str, Any] = {"unix_socket": address.socket} if address.socket else {}
    if not address.socket:
        where = {"host": address.host, "port": address.port}
    if address.tls is not None:
        where["ssl"] = context = ssl.create_default_context(cafile=address.ssl_ca)
        context.check_hostname = address.tls == "verify_identity"
        if address.tls == "required":
            context.verify_mode = ssl.CERT_NONE
    connection = asyncmy.Connection(  # type: ignore[no-untyped-call]  # its stub forgot
        **where,
        user=address.user,
        password=address.password.encode(),  # the driver would encode a str as Latin-1
        database=address.database,
        charset="utf8mb4",
        autocommit=True,
        client_flag=CLIENT.MULTI_STATEMENTS | CLIENT.SESSION_TRACK,
        program_name="outlast",
        allow_public_key_retrieval=True,  # MySQL's default authentication needs the server's key if there is no TLS
        connect_timeout=max(1, int(settings.connect_within_s)),
    )
    mark_as_own(connection)
    try:
        async with asyncio.timeout(settings.connect_within_s):
            await connection.connect()
            return await _configured(connection, address, settings)
    except BaseException as error:
        connection.close()
        if isinstance(error, Misconfigured) and not first:
            raise unreachable(str(error)) from error  # the server passed this check at startup
        # The driver raises a RuntimeError if the other end closes the connection before it has set its options.
        was_closed = isinstance(error, RuntimeError) and "does not expose socket" in str(error)
        if was_closed or isinstance(error, OSError | EOFError | asyncmy.errors.MySQLError):
            raise _not_connected(connection, address, settings, error, first=first) from error
        raise


async def _configured(connection: Any, address: Address, settings: PreparedSettings) -> Session:
    version = str(connection.get_server_info())
    if flavor_of(version) is not MARIADB:
        # Gateways and MySQL's imitations greet with a MySQL version of their own choice.
        cursor = connection.cursor()
        await cursor.execute("SELECT VERSION()")
        (version,) = await cursor.fetchone()
    require_supported(version)
    flavor, lock_s, limit_s = flavor_of(version), lock_within_s(settings), settings.statement_within_s
    setup = (
        "SET SESSION autocommit = 1, session_track_state_change = ON, session_track_system_variables = '',"
        " completion_type = 'NO_CHAIN',"  # otherwise, a COMMIT could leave a new transaction open on the connection
        f" sql_mode = CONCAT_WS(',', @@sql_mode, 'STRICT_ALL_TABLES'), {flavor.isolation} = 'READ-COMMITTED',"
        f" innodb_lock_wait_timeout = {lock_s}, lock_wait_timeout = {lock_s}, net_read_timeout = 60,"
        f" {flavor.session_settings.format(seconds=limit_s, milliseconds=math.ceil(limit_s * 1000))}"
    )
    await connection.query(setup)
    return Session(connection, address, flavor, setup, limit_s + GRACE_S)


def _not_connected(
    connection: Any, address: Address, settings: PreparedSettings, error: BaseException, *, first: bool
) -> Exception:
    greeting = getattr(connection, "server_version", None)
    name = (flavor_of(greeting) if greeting else address.flavor).name
    if isinstance(error, TimeoutError):
        return unreachable(f"{name} did not respond within {settings.connect_within_s:g} s")
    offered = getattr(connection, "server_capabilities", 0)
    if first and greeting and address.tls is not None and not offered & CLIENT.SSL:
        return Misconfigured(f"{address} does not support TLS: enable TLS on the server, or change the DSN")
    if first and code_of(error) in ACCESS_DENIED:
        return Misconfigured(f"{name} denied access to {address}: {said(error)}")
    if first and code_of(error) == PLUGIN_NOT_LOADED:
        return Misconfigured(
            f"{name} denied access to {address}: check the user's name, and that the server has loaded the user's"
            f" authentication plugin: {said(error)}"
        )
    if code_of(error) in ACCESS_DENIED:
        return unreachable(f"{name} rejected the connection: {said(error)}")
    return unreachable(f"{name} cannot be reached: {said(error)}")
