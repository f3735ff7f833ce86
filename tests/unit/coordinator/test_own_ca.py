"""Certificates as a company's CA issues them: through intermediates, with RSA keys, and from web server templates."""

import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from outlast.cluster.doctor import credentials, expiry
from outlast.cluster.http_client import Caller
from outlast.coordinator.client.tls import context_of
from outlast.coordinator.config import ConfigError, ParticipantFiles, TlsFiles
from outlast.coordinator.serving.tls import handshake_error
from outlast.coordinator.tls import Tls
from outlast.participants.null import NullManager
from outlast.participants.server import start
from outlast.participants.server import tls as participant_tls
from outlast.participants.settings import ServerSettings, SettingsError
from tests.support.certificates import TOKEN
from tests.support.logs import Replicas
from tests.support.nodes import configs, running

HOST = "127.0.0.1"


class Issued:
    """A certificate and its key. It belongs to a CA, unless its name is n1."""

    def __init__(self, name, issuer=None, *, days=100, has_rsa_key=False, server_only=False):
        self.key = rsa.generate_private_key(65537, 2048) if has_rsa_key else ec.generate_private_key(ec.SECP256R1())
        self.name, issuer, now = x509.Name.from_rfc4514_string(f"CN={name}"), issuer or self, datetime.now(UTC)
        is_ca = name != "n1"
        extensions = [
            x509.KeyUsage(True, False, False, False, False, is_ca, False, False, False),
            x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.key.public_key()),
            x509.SubjectAlternativeName([x509.DNSName(name), x509.IPAddress(ip_address(HOST))]),
        ]
        if server_only:
            extensions.append(x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]))
        builder = (
            x509.CertificateBuilder()
            .issuer_name(issuer.name)
            .subject_name(self.name)
            .public_key(self.key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=10))
            .not_valid_after(now + timedelta(days=days))
            .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        self.certificate = builder.sign(issuer.key, SHA256())


ROOT = Issued("root", days=3000)
TEAM, SIBLING, EXPIRED = Issued("team", ROOT, days=50), Issued("sibling", ROOT), Issued("expired", ROOT, days=-1)
SQUAD = Issued("squad", TEAM)


def install(folder, chain, trusted=(ROOT,), nodes=("n1", "n2", "n3")):
    """Writes the files of n1, and returns its configuration."""
    files = TlsFiles(ca=folder / "ca.pem", certificate=folder / "n1.pem", key=folder / "n1.key")
    for path, content in ((files.ca, trusted), (files.certificate, chain)):
        path.write_bytes(b"".join(each.certificate.public_bytes(Encoding.PEM) for each in content))
    files.key.touch(0o600)
    files.key.write_bytes(chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return replace(configs(nodes)[0], tls=files, token=TOKEN)


@pytest.mark.parametrize(
    ("chain", "problem"),
    [
        ([Issued("n1", TEAM, server_only=True), TEAM], "certificate purpose"),
        ([Issued("n1", SIBLING), TEAM], "unable to get local issuer"),
        ([Issued("n1", EXPIRED), EXPIRED], "certificate has expired"),
    ],
)
def test_a_reload_keeps_the_working_certificate_if_peers_would_reject_the_new_one(tmp_path, caplog, chain, problem):
    tls = Tls.load(install(tmp_path, [Issued("n1", TEAM), TEAM]))
    assert not caplog.text
    Tls.load(install(tmp_path, chain))
    assert problem in caplog.text
    with pytest.raises(ConfigError, match=problem):
        tls.reload()
    assert tls.rejection() is None


def test_a_single_node_needs_no_client_usage(tmp_path):
    assert Tls.load(install(tmp_path, [Issued("n1", ROOT, server_only=True)], nodes=("n1",))).rejection() is None


@pytest.mark.slow
def test_a_reload_is_refused_if_openssl_would_keep_the_old_type_of_key(tmp_path):
    with_rsa = Issued("n1", ROOT, has_rsa_key=True)
    config = install(tmp_path, [with_rsa])
    settings = ServerSettings(certificate=config.tls.certificate, key=config.tls.key)
    node, participant = Tls.load(config), participant_tls.server_context(settings)

    install(tmp_path, [Issued("n1", TEAM), TEAM], [TEAM])
    node.reload()
    participant_tls.reload(participant, settings)
    for server in (node.api_server, participant):
        assert handshake_error(server, context_of(config.tls.ca, None, None), HOST) is None

    install(tmp_path, [with_rsa])
    with pytest.raises(ConfigError, match="different type of key"):
        node.reload()
    with pytest.raises(SettingsError, match="different type of key"):
        participant_tls.reload(participant, settings)


def test_an_untrusted_api_certificate_does_not_let_a_reload_accept_a_bad_node_certificate(tmp_path):
    (tmp_path / "api").mkdir()
    api = install(tmp_path / "api", [Issued("n1", ROOT)]).tls
    config = install(tmp_path, [Issued("n1", ROOT)])
    node = Tls.load(replace(config, tls=replace(config.tls, api_certificate=api.certificate, api_key=api.key)))
    assert "set tls.api_ca" in node.rejection()

    install(tmp_path, [Issued("n1", ROOT, server_only=True)])
    with pytest.raises(ConfigError, match="must allow serverAuth and clientAuth"):
        node.reload()


def test_a_reload_picks_up_a_ca_that_was_added_to_the_system_trust_store(tmp_path, monkeypatch):
    (tmp_path / "api").mkdir()
    api = install(tmp_path / "api", [Issued("n1", TEAM)], [TEAM]).tls
    monkeypatch.setenv("SSL_CERT_FILE", str(api.ca))
    config = install(tmp_path, [Issued("n1", ROOT)])
    node = Tls.load(replace(config, tls=replace(config.tls, api_certificate=api.certificate, api_key=api.key)))
    assert node.rejection() is None

    install(tmp_path / "api", [Issued("n1", SIBLING)], [TEAM, SIBLING])
    node.reload()
    assert node.rejection() is None


def test_an_api_ca_without_the_ca_of_the_node_certificate_is_blamed(tmp_path):
    (tmp_path / "api").mkdir()
    api = install(tmp_path / "api", [Issued("n1", TEAM)], [TEAM]).tls
    config = install(tmp_path, [Issued("n1", ROOT)])
    assert Tls.load(replace(config, tls=replace(config.tls, api_ca=api.ca))).rejection().startswith("tls.api_ca: ")


def test_an_intermediate_can_be_trusted_without_its_siblings(tmp_path):
    ours = Tls.load(install(tmp_path, [Issued("n1", TEAM), TEAM], [TEAM]))
    assert ours.rejection() is None
    participant = participant_tls.coordinator_context(ServerSettings(coordinator_ca=tmp_path / "ca.pem"))
    assert handshake_error(ours.api_server, participant, HOST) is None
    theirs = Tls.load(install(tmp_path, [Issued("n1", SIBLING), SIBLING]))
    assert handshake_error(ours.raft_server, theirs.raft_client) is not None


def test_a_root_does_not_hide_the_expiry_of_an_intermediate(tmp_path):
    tls = Tls.load(install(tmp_path, [Issued("n1", TEAM)], [ROOT, TEAM]))
    assert tls.expiry["tls.ca"] == TEAM.certificate.not_valid_after_utc.timestamp()


@pytest.mark.parametrize(
    ("chain", "trusted", "warns"),
    [
        ([Issued("n1", TEAM)], TEAM, True),
        ([Issued("n1", SQUAD), SQUAD], TEAM, True),
        ([Issued("n1", TEAM), TEAM], TEAM, False),
        ([Issued("n1", ROOT)], ROOT, False),
    ],
)
def test_a_node_warns_if_clients_that_trust_the_root_would_miss_the_intermediate(
    tmp_path, caplog, chain, trusted, warns
):
    tls = Tls.load(install(tmp_path, chain, [trusted]))
    assert ("does not include the intermediate CA 'CN=team'" in caplog.text) == warns
    client = context_of(install(tmp_path, chain).tls.ca, None, None)
    assert (handshake_error(tls.api_server, client, HOST) is not None) == warns


@pytest.mark.parametrize(("days", "verb"), [(-1, "expired"), (3, "expires")])
def test_nodes_and_participants_name_an_expiring_intermediate(tmp_path, caplog, days, verb):
    old = Issued("old", ROOT, days=days)
    config = install(tmp_path, [Issued("n1", old), old])
    warning = f"the CA 'CN=old' in {config.tls.certificate} {verb} on"
    Tls.load(config)
    assert warning in caplog.text
    caplog.clear()
    participant_tls.server_context(ServerSettings(certificate=config.tls.certificate, key=config.tls.key))
    assert warning in caplog.text


async def test_the_doctor_reports_a_node_that_started_with_an_unusable_certificate(tmp_path):
    config = install(tmp_path, [Issued("n1", ROOT, server_only=True)])
    log = Replicas(nodes=("n1", "n2")).logs["n1"]
    async with running(config, log, ready=False), Caller(token=TOKEN, ca=config.tls.ca) as caller:
        loaded = await credentials.look(caller, {"n1": config.me.url})
    (finding,) = credentials.judge([{"node": "n1", "nodes": []}], loaded, ())
    assert (finding.code, "clientAuth" in finding.what) == ("certificate_unusable", True)


def write_authorities(path, authorities):
    path.write_bytes(b"".join(each.certificate.public_bytes(Encoding.PEM) for each in authorities))
    return path


@pytest.mark.parametrize(
    ("trusted", "decisive"),
    [
        ([ROOT, TEAM], TEAM),
        ([EXPIRED, ROOT], EXPIRED),
        ([EXPIRED, SIBLING, ROOT], SIBLING),
        ([Issued("old", days=-1), ROOT], ROOT),
    ],
    ids=["intermediate", "expired intermediate", "replaced intermediate", "replaced root"],
)
def test_a_file_of_cas_expires_with_its_last_issuing_ca(tmp_path, caplog, trusted, decisive):
    file = write_authorities(tmp_path / "others.pem", trusted)
    node = Tls.load(replace(install(tmp_path, [Issued("n1", ROOT)]), participants=ParticipantFiles(ca=file)))
    ends = decisive.certificate.not_valid_after_utc.timestamp()
    assert node.expiry["participants.ca"] == ends
    assert participant_tls.authority_expiry(file, "client_ca") == {"client_ca": ends}
    assert caplog.text.count("the CA 'CN=expired'") == (2 if decisive is EXPIRED else 0)


async def test_a_participant_reports_the_ca_that_it_has_loaded_for_the_nodes(tmp_path):
    files = install(tmp_path, [Issued("n1", TEAM), TEAM], [TEAM]).tls
    settings = ServerSettings(certificate=files.certificate, key=files.key, coordinator_ca=files.ca)
    participant = await start(NullManager(), settings=settings)
    try:
        write_authorities(files.ca, [SIBLING])
        participant.reload()
        assert participant._expiry["coordinator_ca"] == TEAM.certificate.not_valid_after_utc.timestamp()
    finally:
        await participant.stop()


async def test_the_doctor_names_the_expiring_intermediate_of_a_node_or_participant(tmp_path):
    old = Issued("old", ROOT, days=5)
    config = install(tmp_path, [Issued("n1", old), old])
    log = Replicas(nodes=("n1", "n2")).logs["n1"]
    stock = await start(NullManager(), settings=ServerSettings(certificate=config.tls.certificate, key=config.tls.key))
    try:
        async with running(config, log, ready=False), Caller(token=TOKEN, ca=config.tls.ca) as caller:
            dates = await expiry.look(caller, {config.me.url: "n1"}, [{"name": "stock", "url": stock.url}])
    finally:
        await stock.stop()
    findings = list(expiry.judge(dates, time.time()))
    assert [each.where for each in findings] == ["node n1", "participant stock"]
    assert all(each.what.startswith("the CA 'CN=old' in its certificate chain expires") for each in findings)


@pytest.mark.parametrize("unused", [Issued("root", days=-1), Issued("team", ROOT, days=-1)], ids=["root", "replaced"])
def test_an_unused_certificate_does_not_end_a_chain(tmp_path, unused):
    config = install(tmp_path, [Issued("n1", TEAM), unused, TEAM])
    node, ends = Tls.load(config), TEAM.certificate.not_valid_after_utc.timestamp()
    assert node.rejection() is None
    assert node.expiry["tls.certificate"] == ends
    settings = ServerSettings(certificate=config.tls.certificate, key=config.tls.key)
    assert participant_tls.expiry(settings) == {"certificate": ends}
