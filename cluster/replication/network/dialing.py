"""Connects to a host name that may have several addresses, which may change over time.

The event loop's own method tries the addresses one after another, so a single unresponsive address uses up the whole
timeout. This module tries the next address in parallel after a short delay (Happy Eyeballs, RFC 8305), which uvloop
does not support.
"""

import asyncio
import ipaddress
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Final

from aiohappyeyeballs import AddrInfoType, start_connection

NEXT_ADDRESS_S: Final = 0.25
"""After this long without an answer, the next address is tried in parallel."""

LOOKUP_S: Final = 0.05
"""How long to wait for a DNS lookup before falling back on the remembered addresses."""


class ServerAddress:
    """The address of a server. A host name is resolved again for every connection.

    With `remembers`, the previous addresses are used while the name cannot be resolved, because connections matter most
    during an outage. Use it only for servers that authenticate themselves, since an address may have been reassigned.
    """

    def __init__(self, host: str, port: int, *, remembers: bool = False) -> None:
        self.host = host
        self.port = port
        self.is_name = not _is_address(host)
        self._remembers = remembers
        self._found: Sequence[AddrInfoType] = ()
        self._trouble: OSError | None = None
        self._lookup: asyncio.Task[None] | None = None
        """The running DNS lookup. It is never cancelled, because it takes seconds if the first DNS server is down."""

    async def connect[Protocol: asyncio.BaseProtocol](
        self, protocol: Callable[[], Protocol], *, tls: ssl.SSLContext | None = None, called: str | None = None
    ) -> tuple[asyncio.Transport, Protocol]:
        """Connect, as the event loop's `create_connection` does.

        called: the name that the certificate must contain, if it differs from the host.
        Raises OSError, and `ConnectionRefusedError` only if every address refuses.
        """
        loop = asyncio.get_running_loop()
        name = None if tls is None else called or self.host
        if not self.is_name:
            return await loop.create_connection(protocol, self.host, self.port, ssl=tls, server_hostname=name)
        try:
            reached = await start_connection(await self._addresses(), happy_eyeballs_delay=NEXT_ADDRESS_S)
        except RuntimeError as error:  # uvloop raises it for a file descriptor that is not free yet
            raise OSError(str(error)) from error
        return await loop.create_connection(protocol, sock=reached, ssl=tls, server_hostname=name)

    async def _addresses(self) -> Sequence[AddrInfoType]:
        if self._lookup is None:
            self._lookup = asyncio.create_task(self._look_up())
        known = self._found if self._remembers else ()
        done, _ = await asyncio.wait({self._lookup}, timeout=LOOKUP_S if known else None)
        if known and (not done or self._trouble is not None):
            return known
        if self._trouble is not None:
            raise self._trouble
        return self._found

    async def _look_up(self) -> None:
        try:
            loop = asyncio.get_running_loop()
            self._found = await loop.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
            self._trouble = None
        except OSError as error:
            self._trouble = error
        except UnicodeError as error:
            self._trouble = OSError(f"{self.host} is not a valid host name: {error}")
        finally:
            self._lookup = None


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
