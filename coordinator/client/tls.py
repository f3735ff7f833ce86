"""Creates the Python client's TLS context, with errors that name the unusable or expired file."""

import logging
import os
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

_log = logging.getLogger(__name__)

_EXPIRES_SOON: Final = timedelta(days=30)

File = str | os.PathLike[str] | None


def context_of(ca: File, certificate: File, key: File) -> ssl.SSLContext:
    """Create a context that trusts `ca`, or the system's CAs, and presents `certificate`. Raises OSError."""
    files = [Path(file) for file in (ca, certificate, key) if file is not None]
    for file in files:
        file.open("rb").close()  # the module ssl does not say which file is missing
    try:
        context = ssl.create_default_context(cafile=ca)
        if certificate is not None:
            context.load_cert_chain(certificate, key)
    except ssl.SSLError as error:
        from ..reading.pem import (
            why_refused,  # imported late because it loads slowly and is rarely needed
        )

        said = why_refused(files[0]) or why_refused(*files[-2:]) or f"{', '.join(map(str, files))}: {error}"
        raise ssl.SSLError(error.errno, said) from error
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate
    return context


class ClientCertificate:
    """Explains why a node may have closed a connection. A node that rejects a certificate sends no response."""

    def __init__(self, file: str | os.PathLike[str]) -> None:
        """An unusable certificate is only logged, because it does no harm at nodes that do not ask for one."""
        from ..reading.pem import first_expiry, is_only_for_servers  # imported late because it loads slowly

        self._path = Path(file)
        self._expires = first_expiry(self._path)
        self._is_only_for_servers = is_only_for_servers(self._path)
        if self._is_only_for_servers:
            _log.warning("the client certificate %s is unusable: its extendedKeyUsage lacks clientAuth", self._path)
        if self._expires is not None and self._expires - datetime.now(UTC) < _EXPIRES_SOON:
            _log.warning("%s; replace it with a new certificate", self._validity(self._expires))

    def _validity(self, expires: datetime) -> str:
        verb = "expires" if expires > datetime.now(UTC) else "expired"
        return f"the client certificate {self._path} {verb} on {expires:%Y-%m-%d %H:%M} UTC"

    def hint(self, *, was_accepted: bool) -> str:
        """A clause for the error about a closed connection. `was_accepted`: a node has responded to this client."""
        if self._expires is not None and self._expires <= datetime.now(UTC):
            return (
                f"; {self._validity(self._expires)}. A client reads that file only once, so restart it after a renewal"
            )
        if was_accepted:
            return ""
        if self._is_only_for_servers:
            return f"; nodes reject the client certificate {self._path}, because its extendedKeyUsage lacks clientAuth"
        return f"; if the node has rejected the client certificate {self._path}, its log says why"
