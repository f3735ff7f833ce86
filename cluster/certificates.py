"""A file-based certificate authority (CA) for a single cluster, for users who have no CA of their own.

```
DIR/ca.pem, ca.key             the CA; its key stays here and is never copied to a node
DIR/n1.pem, n1.key             a node: used for the API and for both ends of connections between nodes
DIR/client-NAME.pem, .key      a client that authenticates with a certificate instead of a token
DIR/participant-NAME.pem, .key a participant's server
DIR/token                      the random token that clients send to nodes (`token_file`)
DIR/secret                     the random secret that the nodes share
DIR/participant-token          the random token that nodes send to participants
DIR/participant-NAME.token     with roles: the token that nodes send to this participant instead
DIR/callers.toml               with roles: the callers of the API, whose tokens are in DIR/caller-NAME.token
```

Every certificate states its purpose in a URI (`coordinator.tls.urn`) and has a matching extended key usage, so a
participant's certificate cannot be used as a client's, nor a client's as a node's. Keys are P-256, key files have mode
0600, and existing files are overwritten only on request.
"""

import ipaddress
import os
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from pathlib import Path
from typing import Final

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import hashes
lazy from cryptography.hazmat.primitives.asymmetric import ec
lazy from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
lazy from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from outlast.coordinator.config import ConfigError
from outlast.coordinator.protocol.messages import MAX_CLUSTER_NAME
from outlast.coordinator.reading.names import MAX_NAME, fault_of, valid_name
from outlast.coordinator.tls import check_dates, check_key, hosts_of, read_certificates, urn

from .atomic_files import place

CA_DAYS: Final = 3650
DAYS: Final = 825
"""The default validity of a certificate. Apple's systems reject longer ones, and count both the first and last day."""

_EARLIER: Final = timedelta(hours=1)
"""Certificates are backdated by this much, to allow for clock skew."""

_KUBERNETES_NAME: Final = re.compile(
    r"(?:(?P<pod>[a-z0-9-]+)\.)?(?P<service>[a-z0-9-]+)\.(?P<namespace>[a-z0-9-]+)\.svc(?:\.cluster\.local)?"
)
"""The DNS name of a Kubernetes Service, or of a pod behind a headless Service."""


class CertificateTrouble(Exception):
    """A certificate could not be created. The message gives the cause and what to do."""


class CertificateKind(Enum):
    """The purpose of a certificate."""

    NODE = "node"
    CLIENT = "client"
    PARTICIPANT = "participant"

    @property
    def usage(self) -> x509.ExtendedKeyUsage:
        """The extended key usage: whether the certificate is for a server, a client or, for a node, both."""
        server, client = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
        return x509.ExtendedKeyUsage(
            {
                CertificateKind.NODE: [server, client],
                CertificateKind.CLIENT: [client],
                CertificateKind.PARTICIPANT: [server],
            }[self]
        )

    def file(self, name: str) -> str:
        """The name of the certificate's files, without `.pem` or `.key`."""
        return name if self is CertificateKind.NODE else f"{self.value}-{name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """A request for a certificate. `hosts` lists the host names and IP addresses of its holder."""

    kind: CertificateKind
    name: str
    hosts: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.kind is CertificateKind.PARTICIPANT:
            if (fault := fault_of(self.name)) is not None:
                raise CertificateTrouble(f"a participant cannot be called {fault}")
        elif not valid_name(self.name):
            raise CertificateTrouble(
                f"{self.name!r} is not a valid name: use a letter followed by lower-case letters, digits and hyphens, "
                f"at most {MAX_NAME} characters"
            )
        if self.kind is not CertificateKind.CLIENT and not self.hosts:
            raise CertificateTrouble(f"specify the host names or addresses of {self.name}: {self.name}=host,address")
        for host in self.hosts:
            _host(host)

    @property
    def covered_hosts(self) -> tuple[str, ...]:
        """`hosts`, followed by the other names by which clients in Kubernetes reach them."""
        aliases = [alias for host in self.hosts for alias in _kubernetes_aliases(host)]
        return tuple(dict.fromkeys([*self.hosts, *aliases]))


class Authority:
    """A CA whose certificate and key are stored in a directory. Obtain one with `make` or `open`."""

    def __init__(self, folder: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self.folder = folder
        self._certificate = certificate
        self._key = key

    @property
    def cluster(self) -> str:
        """The name of the cluster that the CA belongs to."""
        (organization,) = self._certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
        return str(organization.value)

    @property
    def expiry(self) -> datetime:
        """When the CA expires. No certificate that it issues is valid for longer."""
        return self._certificate.not_valid_after_utc

    @property
    def file(self) -> Path:
        """The CA certificate, which all nodes and clients must trust."""
        return self.folder / "ca.pem"

    @staticmethod
    def there(folder: Path) -> bool:
        """Whether the directory contains a CA certificate or a CA key."""
        return (folder / "ca.pem").exists() or (folder / "ca.key").exists()

    @staticmethod
    def make(folder: Path, cluster: str, *, days: int = CA_DAYS, now: datetime | None = None) -> Authority:
        """Create a CA. Raises `CertificateTrouble`, for example if the directory already contains one."""
        if not valid_name(cluster) or len(cluster) > MAX_CLUSTER_NAME:
            raise CertificateTrouble(
                f"{cluster!r} is not a valid cluster name: use lower-case letters, digits and inner hyphens, at most "
                f"{MAX_CLUSTER_NAME} characters"
            )
        if Authority.there(folder):
            raise CertificateTrouble(f"{folder} already contains a CA; it was not changed")
        begins, ends = _validity(days, now or datetime.now(UTC))
        key = ec.generate_private_key(ec.SECP256R1())
        # The random part lets people tell apart the certificates of two CAs with the same name.
        common = f"outlast {cluster} {secrets.token_hex(4)}"
        name = x509.Name(
            [x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster), x509.NameAttribute(NameOID.COMMON_NAME, common)]
        )
        certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(begins)
            .not_valid_after(ends)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .sign(key, hashes.SHA256())
        )
        _write(folder, "ca", certificate, key, renew=False)
        return Authority(folder, certificate, key)

    @staticmethod
    def open(folder: Path, *, now: datetime | None = None) -> Authority:
        """Open an existing CA. Raises `CertificateTrouble`, for example if the CA has expired."""
        if (folder / "ca.pem").exists() and not (folder / "ca.key").exists():
            raise CertificateTrouble(
                f"cannot issue certificates, because the CA's key {folder / 'ca.key'} is missing. Use the directory "
                "in which `outlast certs` created the CA. If you use your own CA, issue the certificates with your "
                'own tools (see "Use your own CA" in `outlast help SECURITY`)'
            )
        try:
            certificate, *_ = read_certificates(folder / "ca.pem", "the CA")
            check_dates(certificate, folder / "ca.pem", "the CA", now or datetime.now(UTC))
            check_key(certificate, folder / "ca.key", "the CA's key", folder / "ca.pem")
        except ConfigError as error:
            raise CertificateTrouble(str(error)) from error
        key = load_pem_private_key((folder / "ca.key").read_bytes(), password=None)
        if not isinstance(key, ec.EllipticCurvePrivateKey) or not _is_ours(certificate):
            raise CertificateTrouble(
                f"{folder}/ca.pem was not created by `outlast certs`; use another directory, or issue the "
                "certificate with your own CA (`outlast help SECURITY`)"
            )
        return Authority(folder, certificate, key)

    def issue(
        self, wanted: Sequence[Wanted], *, days: int = DAYS, renew: bool = False, now: datetime | None = None
    ) -> list[Path]:
        """Create certificates and keys, and return the paths of the certificates. Raises `CertificateTrouble`.

        If one of the files already exists, nothing is created, unless `renew` allows files to be replaced.
        """
        check_room(self.folder, wanted, renew=renew)
        made = []
        for each in wanted:
            key = ec.generate_private_key(ec.SECP256R1())
            certificate = self._sign(each, key.public_key(), days, now or datetime.now(UTC))
            made.append(_write(self.folder, each.kind.file(each.name), certificate, key, renew=renew))
        return made

    def _sign(
        self, wanted: Wanted, public_key: ec.EllipticCurvePublicKey, days: int, now: datetime
    ) -> x509.Certificate:
        purpose = x509.UniformResourceIdentifier(urn(self.cluster, wanted.kind.value, wanted.name))
        subject = x509.Name(
            [
                x509.NameAttribute(NameOID.ORGANIZATION_NAME, self.cluster),
                x509.NameAttribute(NameOID.COMMON_NAME, wanted.name),
            ]
        )
        begins, ends = _validity(days, now)
        issuer = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._certificate.subject)
            .public_key(public_key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(begins)
            .not_valid_after(min(ends, self.expiry))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(wanted.kind.usage, critical=False)
            .add_extension(
                x509.SubjectAlternativeName([purpose, *(_host(host) for host in wanted.covered_hosts)]), critical=False
            )
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer), critical=False)
            .sign(self._key, hashes.SHA256())
        )


def check_room(folder: Path, wanted: Sequence[Wanted], *, renew: bool) -> None:
    """Raise `CertificateTrouble` if two certificates have the same name, or existing files would be overwritten."""
    names = [each.kind.file(each.name) for each in wanted]
    # Some file systems are case-insensitive.
    if len({name.lower() for name in names}) != len(names) or "ca" in names:
        raise CertificateTrouble("certificate names must be unique, ignoring case, and must not be ca")
    there = [path for name in names for path in _files(folder, name) if path.exists()]
    if there and not renew:
        listed = ", ".join(map(str, there))
        raise CertificateTrouble(f"{listed} would be overwritten; nothing was created. Use --renew to replace them")


def existing_hosts(folder: Path, wanted: Wanted) -> list[str]:
    """The hosts of the certificate that `wanted` would replace, if there is a readable one."""
    try:
        return hosts_of(read_certificates(folder / f"{wanted.kind.file(wanted.name)}.pem", wanted.name)[0])
    except ConfigError, ValueError:
        return []  # renewal is also the way to replace a damaged file


def make_secret(path: Path) -> bool:
    """Write a random secret to a new file. Returns False if the file exists. Raises `CertificateTrouble`."""
    return make_file(path, f"{secrets.token_urlsafe(32)}\n", 0o600)


def make_file(path: Path, text: str, mode: int = 0o644) -> bool:
    """Write `text` to a new file. Returns False, and changes nothing, if the file exists."""
    if path.exists():
        return False
    _write_file(path, text.encode(), mode, renew=False)
    return True


def replace_file(path: Path, text: str, mode: int) -> None:
    """Write `text` to a file atomically, whether it exists or not. Raises `CertificateTrouble`."""
    _write_file(path, text.encode(), mode, renew=True)


# ------------------------------------------------------------------------------------------------ helpers


def _validity(days: int, now: datetime) -> tuple[datetime, datetime]:
    """The first and last second of a period of `days` days that starts shortly before `now`."""
    begins = now - _EARLIER
    return begins, begins + timedelta(days=days, seconds=-1)


def _is_ours(certificate: x509.Certificate) -> bool:
    """Whether the CA certificate has the extension and subject that issuing certificates relies on."""
    try:
        certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        return len(certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)) == 1
    except ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        return False


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    plain = host.removeprefix("*.").replace("-", "").replace(".", "").replace("_", "")
    if not plain.isalnum() or not host.isascii() or len(host) > 253:
        raise CertificateTrouble(f"{host!r} is neither a host name nor an address") from None
    return x509.DNSName(host.lower())


def _kubernetes_aliases(host: str) -> list[str]:
    """The forms of a Kubernetes name that a pod's DNS search path resolves, for the Service and for the pod."""
    found = _KUBERNETES_NAME.fullmatch(host.lower())
    if found is None:
        return []
    service, qualified = found["service"], f"{found['service']}.{found['namespace']}"
    names = [service, qualified, f"{qualified}.svc", f"{qualified}.svc.cluster.local"]
    return names if found["pod"] is None else [*(f"{found['pod']}.{name}" for name in names), *names]


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _files(folder: Path, name: str) -> tuple[Path, Path]:
    return folder / f"{name}.pem", folder / f"{name}.key"


def _write(
    folder: Path, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey, *, renew: bool
) -> Path:
    public, private = _files(folder, name)
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise CertificateTrouble(f"{folder} cannot be created: {error.strerror}") from error
    _write_file(private, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), 0o600, renew=renew)
    _write_file(public, certificate.public_bytes(Encoding.PEM), 0o644, renew=renew)
    return public


def _write_file(path: Path, content: bytes, mode: int, *, renew: bool) -> None:
    """Write a file atomically. Without `renew`, the file must not exist yet.

    The file is created with its final mode, so a key is never readable by others, not even briefly.
    """
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        handle = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        try:
            with os.fdopen(handle, "wb") as file:
                file.write(content)
            if renew:
                draft.replace(path)
            else:
                place(draft, path)
        finally:
            draft.unlink(missing_ok=True)
    except OSError as error:
        raise CertificateTrouble(f"{path} cannot be written: {error.strerror}") from error
