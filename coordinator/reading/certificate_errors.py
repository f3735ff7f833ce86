"""Lists the exceptions that a malformed certificate causes.

This is a module of its own so that it can be imported lazily, like `cryptography.x509` itself. A process without
TLS then starts faster, because it never loads that package.
"""

from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

UNREADABLE: Final = (
    ValueError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
"""Certificates are parsed on demand, so any access can raise these."""
