"""Loads a node's certificates and keys, and reports any mistake in them before the node starts listening.

A node uses TLS on up to four kinds of connections, each with its own trust settings:

| peer             | the node presents                  | the node requires                                            |
|------------------|------------------------------------|--------------------------------------------------------------|
| other nodes      | `tls.certificate`                  | a certificate from `tls.ca` for a node of this cluster       |
| clients          | `tls.api_certificate`, or as above | nothing; an offered certificate must be from `tls.client_ca` |
| the leader's API | only the token                     | a certificate for the host, from `tls.trusted`               |
| participants     | `participants.certificate`, if set | a certificate for the host, from `participants.ca` or the OS |

Nodes identify each other by node id, not by host; `node_ids` explains how a certificate names a node. Anyone who can
sign with `tls.ca` can therefore impersonate a node. Keep that CA's key secret, and use the CA for nothing else.
"""

import ipaddress
import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

lazy from cryptography import x509
lazy from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
lazy from cryptography.x509.oid import NameOID

from .config import ConfigError, NodeConfig, ParticipantFiles, TlsFiles, split_address
from .reading.file_changes import changed, digests
from .reading.files import Unusable, refuse_readable_by_all
from .reading.pem import why_refused
from .serving.tls import (
    URN,
    certificates_in,
    empty_context,
    handshake_error,
    last_issuing_authority,
    needed_in_chain,
    require_replaceable,
    warn_of_authority,
    warn_of_end,
    warn_of_intermediates,
)
lazy from .reading.certificate_errors import UNREADABLE

_log = logging.getLogger(__name__)

_REQUIREMENTS: Final = (
    'The certificate and its CA must meet the "Requirements for certificates" in `outlast help SECURITY`. For example, '
    "the certificate must allow {usages}, and its file must include any intermediate CA that issued it"
)


# ------------------------------------------------------------------------------------------------ identities


def urn(cluster: str, kind: str, name: str) -> str:
    """The name that `outlast certs` puts into a certificate. kind: node, client or participant."""
    return f"{URN}{cluster}:{kind}:{name}"


def node_ids(certificate: x509.Certificate, cluster: str) -> frozenset[str]:
    """The nodes of `cluster` that a certificate names. Raises ValueError for one that cannot be read.

    A certificate with URIs that begin with `urn:outlast:` names the nodes in them and no others: a client called n1 is
    not the node n1. Any other certificate names nodes by its DNS names, or by its common name when it has no
    alternative names at all.
    """
    names = _alternative_names(certificate)
    if names is None:
        common = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        return frozenset(str(each.value) for each in common)
    if ours := _outlast_uris(certificate):
        wanted = urn(cluster, "node", "")
        return frozenset(uri.removeprefix(wanted) for uri in ours if uri.startswith(wanted))
    return frozenset(names.get_values_for_type(x509.DNSName))


def _outlast_uris(certificate: x509.Certificate) -> list[str]:
    names = _alternative_names(certificate)
    uris = [] if names is None else names.get_values_for_type(x509.UniformResourceIdentifier)
    return [uri for uri in uris if uri.startswith(URN)]


def identifier(cluster: str) -> Callable[[bytes], frozenset[str]]:
    """`node_ids` for a certificate in DER, as TLS gives it; one that cannot be read names no node."""

    def identify(der: bytes) -> frozenset[str]:
        try:
            return node_ids(x509.load_der_x509_certificate(der), cluster)
        except UNREADABLE:
            return frozenset()

    return identify


def covers_host(certificate: x509.Certificate, host: str) -> bool:
    """Whether clients that connect to `host`, a name or an address, accept this certificate for it.

    Raises ValueError for one that cannot be read.
    """
    names = _alternative_names(certificate)
    if names is None:
        return False
    try:
        return ipaddress.ip_address(host) in names.get_values_for_type(x509.IPAddress)
    except ValueError:
        wanted = host.lower()
    for name in names.get_values_for_type(x509.DNSName):
        label, _, domain = name.lower().partition(".")
        if name.lower() == wanted or (label == "*" and domain == wanted.partition(".")[2] != ""):
            return True
    return False


def hosts_of(certificate: x509.Certificate) -> list[str]:
    """The host names and addresses in a certificate. Raises ValueError for one that cannot be read."""
    names = _alternative_names(certificate) or ()
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def _alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName | None:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return None
    except UNREADABLE as error:
        raise ValueError(f"the extensions cannot be read: {error}") from error


# ------------------------------------------------------------------------------------------------ reading files


def read_certificates(path: Path, what: str) -> list[x509.Certificate]:
    """The certificates in a PEM file, at least one. Raises `ConfigError` naming the setting `what` and the file."""
    try:
        return certificates_in(path)
    except Unusable as error:
        raise ConfigError(f"{what}: {error}") from error


def check_key(certificate: x509.Certificate, key: Path, what: str, certificate_file: Path) -> None:
    """Raise `ConfigError` unless `key` is the private key of `certificate`, unencrypted and not world-readable."""
    try:
        refuse_readable_by_all(key)
        raw = key.read_bytes()
    except Unusable as error:
        raise ConfigError(f"{what}: {error}") from error
    except OSError as error:
        raise ConfigError(f"{what}: {key} cannot be read: {error.strerror}") from error
    try:
        loaded = load_pem_private_key(raw, password=None)
    except TypeError:
        raise ConfigError(f"{what}: {key} is encrypted, and a server cannot prompt for its password") from None
    except ValueError, UnsupportedAlgorithm:
        raise ConfigError(f"{what}: {why_refused(key) or f'{key} holds no private key in PEM form'}") from None
    form = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    try:
        public = certificate.public_key().public_bytes(*form)
    except UNREADABLE as error:
        raise ConfigError(f"{what}: the certificate in {certificate_file} is for a key that cannot be read") from error
    if loaded.public_key().public_bytes(*form) != public:
        said = why_refused(certificate_file, key) or f"{key} does not belong to the certificate in {certificate_file}"
        raise ConfigError(f"{what}: {said}")


def check_dates(certificate: x509.Certificate, path: Path, what: str, now: datetime) -> None:
    """Raise `ConfigError` if the certificate is not valid `now`, and warn if it expires soon."""
    ends = certificate.not_valid_after_utc
    if ends <= now:
        raise ConfigError(f"{what}: {path} expired on {ends:%Y-%m-%d %H:%M} UTC; replace it with a new certificate")
    if certificate.not_valid_before_utc > now:
        begins = certificate.not_valid_before_utc
        raise ConfigError(f"{what}: {path} is not valid until {begins:%Y-%m-%d %H:%M} UTC; check this machine's clock")
    warn_of_end(certificate, path, what, now)


def _check_chain_dates(chain: Sequence[x509.Certificate], path: Path, what: str, now: datetime) -> None:
    check_dates(chain[0], path, what, now)
    warn_of_intermediates(chain, path, what, now)


def _warn_of_missing_intermediate(chain: Sequence[x509.Certificate], trusted: Path, path: Path, what: str) -> None:
    """The nodes accept a certificate without its intermediate CA if they trust that CA, but other clients may not."""
    without_issuer = [link for link in chain if not any(_has_issued(each, [link]) for each in chain)]
    issuers = [each for each in read_certificates(trusted, what) if _has_issued(each, without_issuer)]
    if issuers and all(each.issuer != each.subject for each in issuers):
        _log.warning(
            "%s: %s does not include the intermediate CA %r, so clients that trust only the root CA will reject this "
            "node; append the intermediate CA's certificate to the file",
            what,
            path,
            issuers[0].subject.rfc4514_string(),
        )


def _check_issuer(chain: Sequence[x509.Certificate], issuers: Path, what: str, path: Path, issuers_what: str) -> None:
    """Raise `ConfigError` unless a certificate in `chain` was issued by a CA in the file `issuers`."""
    if not any(_has_issued(authority, chain) for authority in read_certificates(issuers, issuers_what)):
        raise ConfigError(
            f"{what}: {path} was not issued by the CA in {issuers} ({issuers_what}). If you have replaced the CA, "
            "install a certificate from the new CA. If an intermediate CA issued the certificate, "
            f"append that CA's certificate to {path.name}"
        )


def _has_issued(authority: x509.Certificate, chain: Sequence[x509.Certificate]) -> bool:
    for certificate in chain:
        try:
            certificate.verify_directly_issued_by(authority)
        except (*UNREADABLE, TypeError, InvalidSignature):
            continue
        return True
    return False


def _lacks_key_usage(authority: x509.Certificate) -> bool:
    try:
        extensions = [each.value for each in authority.extensions]
    except UNREADABLE:
        return False  # OpenSSL, which verifies the connections, may still be able to read them
    is_ca = any(isinstance(each, x509.BasicConstraints) and each.ca for each in extensions)
    return is_ca and not any(isinstance(each, x509.KeyUsage) for each in extensions)


def _check_authority(path: Path, what: str, now: datetime) -> None:
    certificates = read_certificates(path, what)
    # During a CA rotation the file holds several certificates, and only one has to be valid.
    newest = max(certificates, key=lambda each: each.not_valid_after_utc)
    check_dates(newest, path, what, now)
    if (issuing := last_issuing_authority(certificates)) is not newest:
        warn_of_authority(issuing, path, what, now)


# ------------------------------------------------------------------------------------------------ contexts


def server_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """A server context that does not request client certificates. Raises `ConfigError`."""
    context = empty_context()
    _show(context, certificate, key)
    return context


def client_context(ca: Path | None) -> ssl.SSLContext:
    """A client context that verifies the host name, and trusts `ca` or the system's CAs. Raises `ConfigError`."""
    try:
        context = ssl.create_default_context(cafile=ca)
    except OSError as error:
        raise _no_authority(ca, error) from error
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate
    return context


def _trust(context: ssl.SSLContext, ca: Path) -> None:
    try:
        context.load_verify_locations(ca)
    except OSError as error:
        raise _no_authority(ca, error) from error


def _no_authority(ca: Path | None, error: OSError) -> ConfigError:  # includes ssl.SSLError
    said = (ca and why_refused(ca)) or error.strerror or error
    return ConfigError(f"{ca} contains no CA certificate: {said}")


def _show(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    try:
        # An empty password keeps OpenSSL from asking at a terminal, which a server does not have.
        context.load_cert_chain(certificate, key, password=lambda: b"")
    except OSError as error:
        said = why_refused(certificate, key) or error.strerror or error
        raise ConfigError(f"{certificate} and {key} cannot be used: {said}") from error


type _Certificate = x509.Certificate
"""A dataclass evaluates its annotations, which would import `cryptography`. An alias is evaluated only on demand."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tls:
    """The TLS contexts of one node, or None where TLS is off. For `participants`, None means the system's CAs.

    expiry: when the loaded certificates expire, as a Unix timestamp for each setting. The files may be newer.
    digests: the hash of each setting's file when it was last loaded.
    authorities: all the CAs that each setting has loaded since the node started.
    presented: the certificate that each setting has loaded last.
    """

    config: NodeConfig
    raft_server: ssl.SSLContext | None = None
    raft_client: ssl.SSLContext | None = None
    api_server: ssl.SSLContext | None = None
    api_client: ssl.SSLContext | None = None
    participants: ssl.SSLContext | None = None
    expiry: dict[str, float] = field(default_factory=dict)
    digests: dict[str, bytes] = field(default_factory=dict)
    authorities: dict[str, frozenset[_Certificate]] = field(default_factory=dict)
    presented: dict[str, _Certificate] = field(default_factory=dict)

    @staticmethod
    def load(config: NodeConfig, *, now: datetime | None = None) -> Tls:
        """Open every file that the settings name. Raises `ConfigError` naming the setting, the file and the remedy."""
        tls = Tls._read(config, now or datetime.now(UTC))
        if (rejection := tls.rejection()) is not None:
            _log.error("%s", rejection)  # not fatal, because clients with other CA files may accept the certificate
        for setting, authorities in tls.authorities.items():
            # Python verifies servers strictly, but not clients. A bundle may hold old CAs that issue nothing here.
            if setting != "tls.client_ca" and all(map(_lacks_key_usage, authorities)):
                _log.warning(
                    "%s: the CA in %s has no keyUsage extension, so nodes and clients on Python 3.13 or later reject "
                    "the certificates that it issues. Reissue the CA's certificate with keyUsage=critical,"
                    "keyCertSign, and keep its key, subject and serial number",
                    setting,
                    _files(config)[setting],
                )
        return tls

    @staticmethod
    def _read(config: NodeConfig, now: datetime) -> Tls:
        hashes = _digests(config)
        participants = _participants(config.participants, now)
        files = config.tls
        if files is None:
            return Tls(
                config=config,
                participants=participants,
                expiry=_expiry(config),
                digests=hashes,
                authorities=_authorities(config),
                presented=_presented(config),
            )
        _check(config, files, now)
        raft_server = server_context(files.certificate, files.key)
        _trust(raft_server, files.ca)
        raft_server.verify_mode = ssl.CERT_REQUIRED
        raft_client = client_context(files.ca)
        # Nodes are known by their ids, wherever they run: the transport checks `node_ids` instead.
        raft_client.check_hostname = False
        _show(raft_client, files.certificate, files.key)
        api_server = server_context(files.api_certificate or files.certificate, files.api_key or files.key)
        if files.client_ca is not None:
            _trust(api_server, files.client_ca)
            api_server.verify_mode = ssl.CERT_OPTIONAL
        return Tls(
            config=config,
            raft_server=raft_server,
            raft_client=raft_client,
            api_server=api_server,
            api_client=client_context(files.trusted),
            participants=participants,
            expiry=_expiry(config),
            digests=hashes,
            authorities=_authorities(config),
            presented=_presented(config),
        )

    def rejection(self) -> str | None:
        """Why a node with the same CAs would reject this node's certificates, or None if it would accept them."""
        return self._raft_rejection() or self._api_rejection()

    def _raft_rejection(self) -> str | None:
        files, server, client = self.config.tls, self.raft_server, self.raft_client
        if files and server and client and len(self.config.nodes) > 1 and (error := handshake_error(server, client)):
            return (
                f"tls.certificate: connections with {files.certificate} fail ({error}). "
                f"{_REQUIREMENTS.format(usages='serverAuth and clientAuth')}"
            )
        return None

    def _api_rejection(self) -> str | None:
        files, server, client = self.config.tls, self.api_server, self.api_client
        if files is None or server is None or client is None:
            return None
        if files.trusted is None and len(self.config.nodes) == 1:
            return None  # a single node never calls its own API, and its clients may trust any CA
        if not (error := handshake_error(server, client, split_address(self.config.me.api, "api")[0])):
            return None
        name = "certificate" if files.api_certificate is None else "api_certificate"
        failure = f"tls.{name}: connections with {getattr(files, name)} fail ({error})"
        if files.trusted is None:
            failure += (
                ", so followers cannot forward requests to this node when it is the leader. If the certificate's CA is "
                "not in the system trust store, set tls.api_ca on every node, and restart the nodes one at a time"
            )
        elif files.api_ca is not None and files.api_certificate is None:
            failure = (
                f"tls.api_ca: {files.api_ca} cannot verify {files.certificate} ({error}), which the API presents "
                f"because tls.api_certificate is not set. Make sure that {files.api_ca} includes the CA from "
                f"{files.ca}"
            )
        return f"{failure}. {_REQUIREMENTS.format(usages='serverAuth')}"

    def _require_replaceable_by(self, new: Tls) -> None:
        # Open connections would hide a bad certificate until the nodes restart, and then cut off one after the other.
        for rejection_of in (Tls._raft_rejection, Tls._api_rejection):
            if (rejection := rejection_of(new)) is not None and rejection_of(self) is None:
                raise ConfigError(rejection)
        for setting, loaded in self.presented.items():
            try:
                require_replaceable(loaded, _files(self.config)[setting])
            except Unusable as error:
                raise ConfigError(f"{setting}: {error}") from error

    def reload(self) -> None:
        """Use the files' current contents for new connections. On `ConfigError`, nothing is changed.

        Reloading only adds trusted CAs. Removing a CA requires a restart.
        """
        current = Tls.load(self.config)
        self._require_replaceable_by(current)
        files, ours = self.config.tls, self.config.participants
        if files is not None:
            for context in (self.raft_server, self.raft_client):
                assert context is not None, "TLS is configured, so its contexts exist"
                _show(context, files.certificate, files.key)
                _trust(context, files.ca)
            assert self.api_server is not None
            assert self.api_client is not None
            _show(self.api_server, files.api_certificate or files.certificate, files.api_key or files.key)
            if files.client_ca is not None:
                _trust(self.api_server, files.client_ca)
            if files.trusted is not None:
                _trust(self.api_client, files.trusted)
            else:
                self.api_client.load_default_certs()
        if self.participants is not None:
            if ours.ca is not None:
                _trust(self.participants, ours.ca)
            if ours.certificate is not None and ours.key is not None:
                _show(self.participants, ours.certificate, ours.key)
        self.expiry.update(current.expiry)
        self.presented.update(current.presented)
        self.digests.update(current.digests)
        for setting, loaded in current.authorities.items():
            self.authorities[setting] |= loaded

    def changed_files(self) -> list[str]:
        """The settings whose certificates or keys have changed since they were last loaded."""
        return changed(self.digests, _digests(self.config))

    def fingerprints(self, setting: str) -> list[str]:
        """Short fingerprints of the unexpired CAs that a setting such as `tls.ca` has loaded."""
        trusted, now = self.authorities.get(setting, ()), datetime.now(UTC)
        return sorted(each.fingerprint(SHA256())[:4].hex() for each in trusted if each.not_valid_after_utc > now)

    def removed_authorities(self) -> list[str]:
        """The settings whose files have lost a CA that is still valid, and that the node therefore still trusts."""
        files, now, found = _files(self.config), datetime.now(UTC), []
        for setting, trusted in self.authorities.items():
            try:
                current = certificates_in(files[setting]) if files[setting].is_file() else trusted
            except Unusable, OSError:
                continue  # `changed_files` reports the file, and SIGHUP then says what is wrong with it
            if any(each.not_valid_after_utc > now for each in trusted.difference(current)):
                found.append(setting)
        return found


def _files(config: NodeConfig) -> dict[str, Path]:
    """The file of each setting that names certificates. The names of the settings for CAs end with `ca`."""
    return {
        f"{table}.{name}": path
        for table, files in (("tls", config.tls), ("participants", config.participants))
        for name in ("certificate", "api_certificate", "ca", "api_ca", "client_ca")
        if (path := getattr(files, name, None)) is not None
    }


def _digests(config: NodeConfig) -> dict[str, bytes]:
    files: dict[str, list[Path | None]] = {setting: [path] for setting, path in _files(config).items()}
    files["participants.key"] = [config.participants.key]
    if config.tls is not None:
        files |= {"tls.key": [config.tls.key], "tls.api_key": [config.tls.api_key]}
    return digests(files)


def _authorities(config: NodeConfig) -> dict[str, frozenset[x509.Certificate]]:
    files = _files(config).items()
    return {setting: frozenset(read_certificates(path, setting)) for setting, path in files if setting.endswith("ca")}


def _presented(config: NodeConfig) -> dict[str, x509.Certificate]:
    files = _files(config).items()
    return {setting: read_certificates(path, setting)[0] for setting, path in files if not setting.endswith("ca")}


def _expiry(config: NodeConfig) -> dict[str, float]:
    """When each file stops working, as a Unix timestamp. A chain does so with its first certificate to expire."""
    found = {}
    for setting, path in _files(config).items():
        certificates = read_certificates(path, setting)
        needed = [last_issuing_authority(certificates)] if setting.endswith("ca") else needed_in_chain(certificates)
        found[setting] = min(each.not_valid_after_utc.timestamp() for each in needed)
    # Here the node knows on which intermediate it depends, so no other CA in the file may hide its expiry.
    authorities, presented = _authorities(config), _presented(config)
    for setting, own in (("tls.ca", "tls.certificate"), ("tls.api_ca", "tls.api_certificate")):
        leaf = [presented[own]] if own in presented else []
        issuers = [each for each in authorities.get(setting, ()) if _has_issued(each, leaf)]
        if issuers and not any(_has_issued(each, [each]) for each in issuers):
            found[setting] = max(each.not_valid_after_utc.timestamp() for each in issuers)
    return found


def _check(config: NodeConfig, files: TlsFiles, now: datetime) -> None:
    """Check everything about `[tls]` that would otherwise only show later, as a failed handshake."""
    _check_authority(files.ca, "tls.ca", now)
    chain = read_certificates(files.certificate, "tls.certificate")
    _check_chain_dates(chain, files.certificate, "tls.certificate", now)
    check_key(chain[0], files.key, "tls.key", files.certificate)
    _check_issuer(chain, files.ca, "tls.certificate", files.certificate, "tls.ca")
    named = _named(node_ids, chain[0], config.cluster, "tls.certificate", files.certificate)
    if config.node not in named:
        wanted = f"URI:{urn(config.cluster, 'node', config.node)}"
        if found := _outlast_uris(chain[0]):  # they take precedence over DNS names
            advice = f"its subject alternative names contain URI:{', URI:'.join(found)} instead of {wanted}"
        else:
            advice = f"its subject alternative names must contain either {wanted} or DNS:{config.node}"
        raise ConfigError(
            f"tls.certificate: {files.certificate} is not for node {config.node} of cluster {config.cluster}"
            f" (it names {', '.join(sorted(named)) or 'no node of this cluster'}); {advice}"
        )
    what, path = "tls.certificate", files.certificate
    if files.api_certificate is not None and files.api_key is not None:
        what, path = "tls.api_certificate", files.api_certificate
        chain = read_certificates(path, what)
        _check_chain_dates(chain, path, what, now)
        check_key(chain[0], files.api_key, "tls.api_key", path)
        if files.trusted is not None:
            _check_authority(files.trusted, "tls.api_ca", now)
            _check_issuer(chain, files.trusted, what, path, "tls.api_ca")
    if files.trusted is not None:
        _warn_of_missing_intermediate(chain, files.trusted, path, what)
    host, _ = split_address(config.me.api, "api")
    if not _named(covers_host, chain[0], host, what, path):
        raise ConfigError(
            f"{what}: {path} is not for {host}, where the API listens: clients and the other nodes would reject it. "
            "List the host as a subject alternative name, with DNS: for a name or IP: for an address"
        )
    if files.client_ca is not None:
        _check_authority(files.client_ca, "tls.client_ca", now)


def _named[T](
    look: Callable[[x509.Certificate, str], T], certificate: x509.Certificate, about: str, what: str, path: Path
) -> T:
    try:
        return look(certificate, about)
    except ValueError as error:
        raise ConfigError(f"{what}: cannot read the names in {path}: {error}") from error


def _participants(files: ParticipantFiles, now: datetime) -> ssl.SSLContext | None:
    if files.ca is None and files.certificate is None:
        return None
    if files.ca is not None:
        _check_authority(files.ca, "participants.ca", now)
    context = client_context(files.ca)
    if files.certificate is not None and files.key is not None:
        chain = read_certificates(files.certificate, "participants.certificate")
        _check_chain_dates(chain, files.certificate, "participants.certificate", now)
        check_key(chain[0], files.key, "participants.key", files.certificate)
        _show(context, files.certificate, files.key)
    return context
