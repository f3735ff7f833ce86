"""Tests the CA and `outlast certs`, and the checks of certificate files when a node or participant starts."""

import json
import logging
import os
import re
import ssl
import stat
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from outlast.cluster.certificates import CA_DAYS, Authority, CertificateKind, CertificateTrouble, Wanted, make_secret
from outlast.cluster.cli import main
from outlast.coordinator.config import ConfigError, NodeConfig, ParticipantFiles, TlsFiles
from outlast.coordinator.tls import Tls, covers_host, identifier, node_ids, read_certificates
from outlast.participants.server.tls import coordinator_context, server_context
from outlast.participants.settings import ServerSettings, SettingsError
from tests.support.certificates import TOKEN, Pki, long_ago
from tests.support.nodes import configs


@pytest.fixture
def pki(tmp_path: Path) -> Pki:
    return Pki(tmp_path / "pki")


def parsed(path: Path) -> x509.Certificate:
    (certificate,) = read_certificates(path, "test")
    return certificate


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


# ------------------------------------------------------------------------------------------------ what is made


def test_a_node_certificate_names_its_node_and_serves_as_client_and_server(pki: Pki) -> None:
    certificate = parsed(pki.node("n1", "host1", "10.0.0.1", "::1").certificate)
    usage = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert set(usage) == {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}
    assert node_ids(certificate, "test") == {"n1"}
    assert node_ids(certificate, "other") == frozenset()
    assert all(covers_host(certificate, host) for host in ("host1", "HOST1", "10.0.0.1", "::1"))
    assert not any(covers_host(certificate, host) for host in ("host2", "10.0.0.2", "n1", "1.host1"))


def test_client_and_participant_certificates_have_a_single_usage(pki: Pki) -> None:
    for pair, usage in (
        (pki.client("n1"), ExtendedKeyUsageOID.CLIENT_AUTH),
        (pki.participant("n1", "n1"), ExtendedKeyUsageOID.SERVER_AUTH),
    ):
        certificate = parsed(pair.certificate)
        assert list(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [usage]
        assert node_ids(certificate, "test") == frozenset(), (
            "a client called n1, at a host called n1, is not the node n1"
        )


def test_keys_are_for_their_owner_only(pki: Pki) -> None:
    pair = pki.node("n1")
    assert mode(pair.key) == mode(pki.ca.with_suffix(".key")) == 0o600
    assert mode(pki.authority.folder) == 0o700
    make_secret(pki.authority.folder / "token")
    assert mode(pki.authority.folder / "token") == 0o600


def test_the_ca_cannot_sign_other_cas(pki: Pki) -> None:
    constraints = parsed(pki.ca).extensions.get_extension_for_class(x509.BasicConstraints)
    assert constraints.critical
    assert constraints.value == x509.BasicConstraints(ca=True, path_length=0)
    node = parsed(pki.node("n1").certificate)
    assert not node.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    node.verify_directly_issued_by(parsed(pki.ca))


def test_a_certificate_is_never_valid_for_longer_than_apple_allows(pki: Pki) -> None:
    """It counts the first and the last second, and the time before now with which clocks are forgiven."""
    (file,) = pki.authority.issue([Wanted(kind=CertificateKind.CLIENT, name="ann")])
    ann = parsed(file)
    assert ann.not_valid_after_utc - ann.not_valid_before_utc + timedelta(seconds=1) == timedelta(days=825)


def test_certificates_expire_no_later_than_their_ca(pki: Pki) -> None:
    certificate = parsed(pki.node("n1", days=100_000).certificate)
    assert certificate.not_valid_after_utc == parsed(pki.ca).not_valid_after_utc


def test_an_existing_ca_can_be_reopened(pki: Pki) -> None:
    again = Authority.open(pki.authority.folder)
    assert again.cluster == "test"
    (file,) = again.issue([Wanted(kind=CertificateKind.NODE, name="n9", hosts=("h",))])
    parsed(file).verify_directly_issued_by(parsed(pki.ca))


def test_files_are_overwritten_only_with_renew(pki: Pki) -> None:
    pair = pki.node("n1")
    before = pair.key.read_bytes(), pair.certificate.read_bytes()
    wanted = [Wanted(kind=CertificateKind.NODE, name=name, hosts=("h",)) for name in ("n2", "n1")]
    with pytest.raises(CertificateTrouble, match=r"n1\.pem.*n1\.key.*nothing was created"):
        pki.authority.issue(wanted)
    assert (pair.key.read_bytes(), pair.certificate.read_bytes()) == before
    assert not (pki.authority.folder / "n2.pem").exists()
    pki.authority.issue(wanted, renew=True)
    assert pair.key.read_bytes() != before[0]
    assert mode(pair.key) == 0o600
    with pytest.raises(CertificateTrouble, match="already"):
        Authority.make(pki.authority.folder, "test")
    token = pki.authority.folder / "token"
    assert make_secret(token)
    first = token.read_text()
    assert not make_secret(token)
    assert token.read_text() == first
    assert not list(pki.authority.folder.glob(".*")), "drafts are cleared away"


@pytest.mark.parametrize(
    ("name", "hosts"), [("N1", ("h",)), ("", ("h",)), ("../n1", ("h",)), ("n1", ()), ("n1", ("a b",)), ("n1", ("a/b",))]
)
def test_names_and_hosts_are_checked(name: str, hosts: tuple[str, ...]) -> None:
    with pytest.raises(CertificateTrouble):
        Wanted(kind=CertificateKind.NODE, name=name, hosts=hosts)


def test_certificate_names_must_be_unique(pki: Pki) -> None:
    for names in (("n1", "n1"), ("ca",)):
        with pytest.raises(CertificateTrouble, match="names must be unique"):
            pki.authority.issue([Wanted(kind=CertificateKind.NODE, name=name, hosts=("h",)) for name in names])


def test_an_expired_missing_or_misnamed_ca_is_rejected(tmp_path: Path) -> None:
    Authority.make(tmp_path / "old", "test", days=1, now=long_ago())
    with pytest.raises(CertificateTrouble, match="expired on"):
        Authority.open(tmp_path / "old")
    with pytest.raises(CertificateTrouble, match="cannot be read"):
        Authority.open(tmp_path / "none")
    with pytest.raises(CertificateTrouble, match="is not a valid cluster name"):
        Authority.make(tmp_path / "new", "No Cluster")


# ------------------------------------------------------------------------------------------------ the command


def run(capsys: pytest.CaptureFixture[str], *words: object, status: int = 0) -> str:
    assert main(["certs", *map(str, words)]) == status
    captured = capsys.readouterr()
    return captured.out if status == 0 else captured.err


def test_the_command_explains_what_to_do_without_the_key_of_the_ca(capsys, tmp_path):
    run(capsys, tmp_path, "--cluster", "shop", "--node", "n1=host1")
    (tmp_path / "ca.key").unlink()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    said = run(capsys, tmp_path, "--participant", "stock=host2", status=1)
    assert "ca.key is missing" in said
    assert "Use your own CA" in said
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_the_command_creates_certificates_and_explains_where_to_copy_them(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    folder = tmp_path / "tls"
    said = run(capsys, folder, "--cluster", "shop", "--node", "n1=10.0.0.1,host1", "--node", "n2=host2")
    for part in ("ca.key", "node.toml", "OUTLAST_NODE=n1", "--ca ca.pem"):
        assert part in said
    for name in ("token", "secret"):
        assert (folder / name).read_text().strip() not in said
    made = " ".join(sorted(path.name for path in folder.iterdir()))
    assert made == "ca.key ca.pem n1.key n1.pem n2.key n2.pem node.toml participant-token secret token"
    answer = json.loads(run(capsys, folder, "--add-node", "n3=host3", "--client", "ann", "--json"))
    assert answer["cluster"] == "shop"
    assert [Path(each["certificate"]).name for each in answer["certificates"]] == ["n3.pem", "client-ann.pem"]
    said = run(capsys, folder, "--participant", "stock=s.example", "--client", "bob", "--days", 7)
    assert "participant-stock.pem" in said
    assert (folder / "participant-token").exists()
    assert "client_ca" in said
    left = parsed(folder / "client-bob.pem").not_valid_after_utc - datetime.now(UTC)
    assert timedelta(days=6) < left <= timedelta(days=7)
    said = run(capsys, folder, "--node", "n1=host1", "--renew")
    assert f"replaced {folder / 'n1.pem'}" in said
    assert "copy only its new .pem and .key to its machine, and send the node SIGHUP" in said
    run(capsys, folder, "--add-node", "n3=host3", "--renew")
    assert (folder / "node.toml").read_text().count('id = "n3"\napi = "host3:7001"') == 1


@pytest.mark.parametrize(
    ("directory", "options", "verb", "warning"),
    [
        ("tls", ["--node", "n1=host1"], "replaced", None),
        ("tls", ["--node", "n1=host1", "--days", str(CA_DAYS)], "replaced", None),
        ("tls", ["--node", "n1=host1", "--days", str(CA_DAYS + 2)], "replaced", "they expire with their CA"),
        ("tls", ["--node", "n11=host1"], "created", "nothing was renewed for them: n11.pem"),
        ("tsl", ["--node", "n1=host1"], "created", "Existing nodes will not trust its certificates"),
    ],
)
def test_a_renewal_warns_if_it_does_something_else(capsys, tmp_path, directory, options, verb, warning):
    run(capsys, tmp_path / "tls", "--cluster", "shop", "--node", "n1=host1")
    assert main(["certs", str(tmp_path / directory), "--cluster", "shop", "--renew", *options]) == 0
    out, err = capsys.readouterr()
    assert f"{verb} {tmp_path / directory / 'n1'}" in out
    assert warning in err if warning else not err


def test_a_certificate_can_be_renewed_while_ca_pem_also_holds_another_ca(capsys, tmp_path):
    new, old = tmp_path / "new", tmp_path / "old"
    for folder in (new, old):
        run(capsys, folder, "--cluster", "shop", "--node", "n1=host1")
    (new / "ca.pem").write_text((new / "ca.pem").read_text() + (old / "ca.pem").read_text())
    assert f"replaced {new / 'n1.pem'}" in run(capsys, new, "--node", "n1=host1", "--renew")


@pytest.mark.parametrize(("cluster", "warns"), [("shop", False), ("library", True)])
def test_renewal_warns_if_the_ca_names_another_cluster_than_the_configuration(capsys, tmp_path, cluster, warns):
    run(capsys, tmp_path, "--cluster", "shop", "--node", "n1=host1")
    settings = tmp_path / "node.toml"
    settings.write_text(settings.read_text().replace('"shop"', f'"{cluster}"'))
    assert main(["certs", str(tmp_path), "--node", "n1=host1", "--renew"]) == 0
    assert (f"the nodes of cluster {cluster}" in capsys.readouterr().err) is warns


@pytest.mark.parametrize(("host", "warns"), [("HOST1", True), ("host2,host1", False)])
def test_the_command_warns_of_nodes_with_the_same_address(capsys, tmp_path, host, warns):
    assert main(["certs", str(tmp_path), "--cluster", "shop", "--node", "n1=host1", "--node", f"n2={host}"]) == 0
    assert ("the same address as another node: n1, n2" in capsys.readouterr().err) == warns


@pytest.mark.parametrize("option", ["--add-node", "--participant"])
@pytest.mark.parametrize(
    ("hosts", "dropped"), [("host2", "proxy.example.com, ::1"), ("HOST2,*.example.com,[0::1]", None)]
)
def test_renewal_warns_of_hosts_that_it_drops(capsys, tmp_path, option, hosts, dropped):
    run(capsys, tmp_path, "--cluster", "shop", "--node", "n1=host1", option, "n2=host2,proxy.example.com,::1")
    assert main(["certs", str(tmp_path), option, f"n2={hosts}", "--renew"]) == 0
    warning = capsys.readouterr().err
    assert f"no longer valid for these hosts: {dropped}." in warning if dropped else warning == ""


def test_renewal_replaces_a_damaged_certificate(capsys, tmp_path):
    run(capsys, tmp_path, "--cluster", "shop", "--node", "n1=host1")
    (tmp_path / "n1.pem").write_text("damaged")
    run(capsys, tmp_path, "--node", "n1=host1", "--renew")
    assert "CN=n1" in parsed(tmp_path / "n1.pem").subject.rfc4514_string()


def test_the_command_writes_one_configuration_for_all_nodes(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = {"n1": "host1", "n2": "10.0.0.2", "n3": "[::1]"}
    nodes = [word for name, host in hosts.items() for word in ("--node", f"{name}={host}")]
    assert "OUTLAST_NODE=n1" in run(capsys, tmp_path, "--cluster", "shop", *nodes)
    for number, host in enumerate(hosts.values(), start=1):
        monkeypatch.setenv("OUTLAST_NODE", f"n{number}")
        config = NodeConfig.load_own(tmp_path / "node.toml")
        assert (config.me.url, config.listen) == (f"https://{host}:7001", "::")
        assert Tls.load(config).api_server is not None
    before = (tmp_path / "node.toml").read_text()
    run(capsys, tmp_path, *nodes, "--renew")
    assert (tmp_path / "node.toml").read_text() == before


@pytest.mark.parametrize(
    ("host", "names"),
    [
        ("stock.shop.svc", "stock.shop.svc stock stock.shop stock.shop.svc.cluster.local"),
        ("stock.shop.svc.cluster.local", "stock.shop.svc.cluster.local stock stock.shop stock.shop.svc"),
        ("stock.shop", "stock.shop"),
        ("stock.eu.svc.example.com", "stock.eu.svc.example.com"),
        ("*.stock.shop.svc", "*.stock.shop.svc"),
    ],
)
def test_only_kubernetes_names_are_covered_in_their_other_forms(host: str, names: str, tmp_path: Path) -> None:
    wanted = Wanted(kind=CertificateKind.PARTICIPANT, name="stock", hosts=(host,))
    (file,) = Authority.make(tmp_path, "shop").issue([wanted])
    covered = parsed(file).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert covered.get_values_for_type(x509.DNSName) == names.split()


def test_the_command_explains_what_it_cannot_do(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    folder = tmp_path / "tls"
    for words, says in (
        ([], "specify at least one certificate"),
        (["--node", "n1=h"], "contains no CA"),
        (["--cluster", "shop", "--add-node", "n1=h"], "contains no CA"),
        (["--cluster", "shop", "--node", "n1"], "specify the host names or addresses of n1"),
    ):
        assert says in run(capsys, folder, *words, status=1)
        assert not folder.exists()
    run(capsys, folder, "--cluster", "shop", "--node", "n1=h")
    assert "would be overwritten" in run(capsys, folder, "--node", "n1=h", status=1)
    assert "of cluster shop, not other" in run(capsys, folder, "--cluster", "other", "--node", "n2=h", status=1)
    (tmp_path / "file").write_text("")
    assert "outlast: " in run(capsys, tmp_path / "file", "--cluster", "shop", "--node", "n1=h", status=1)


# ------------------------------------------------------------------------------------------------ who is who


def by_hand(cluster_names: list[x509.GeneralName] | None, *, common: str = "n1") -> x509.Certificate:
    """A certificate as somebody's own tools would make it."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=1))
    )
    if cluster_names is not None:
        builder = builder.add_extension(x509.SubjectAlternativeName(cluster_names), critical=False)
    return builder.sign(key, hashes.SHA256())


def test_certificates_of_other_tools_name_nodes_by_dns_name_or_else_common_name() -> None:
    assert node_ids(by_hand(None), "test") == {"n1"}
    assert node_ids(by_hand([x509.DNSName("n2")]), "test") == {"n2"}, "the common name counts only without others"
    assert node_ids(by_hand([x509.UniformResourceIdentifier("urn:other:n1")]), "test") == frozenset()
    assert not covers_host(by_hand(None, common="host1"), "host1")


@pytest.mark.parametrize(
    ("name", "host", "covers"),
    [
        ("*.example.com", "a.example.com", True),
        ("*.example.com", "a.b.example.com", False),
        ("*.example.com", "example.com", False),
        ("*", "host", False),
        ("host", "host", True),
    ],
)
def test_wildcards_stand_for_one_label(name: str, host: str, covers: bool) -> None:
    assert covers_host(by_hand([x509.DNSName(name)]), host) is covers


def test_invalid_certificate_bytes_identify_no_node() -> None:
    assert identifier("test")(b"") == identifier("test")(os.urandom(300)) == frozenset()


# ------------------------------------------------------------------------------------------------ what a node refuses


@pytest.fixture
def good(pki: Pki) -> NodeConfig:
    return pki.cluster("n1", "n2", "n3")[0]


def with_files(config: NodeConfig, **changed: Any) -> NodeConfig:
    assert config.tls is not None
    return replace(config, tls=replace(config.tls, **changed))


def test_good_files_are_opened(pki: Pki, good: NodeConfig) -> None:
    tls = Tls.load(good)
    assert tls.raft_server is not None
    assert tls.raft_client is not None
    assert tls.api_server is not None
    assert tls.raft_server.verify_mode is tls.raft_client.verify_mode is ssl.CERT_REQUIRED
    assert tls.api_server.verify_mode is ssl.CERT_NONE
    assert {tls.raft_server.minimum_version, tls.api_server.minimum_version} == {ssl.TLSVersion.TLSv1_2}
    assert tls.participants is None
    asks = Tls.load(with_files(good, client_ca=pki.ca))
    assert asks.api_server is not None
    assert asks.api_server.verify_mode is ssl.CERT_OPTIONAL
    plain = Tls.load(configs()[0])
    assert (plain.raft_server, plain.api_server, plain.api_client) == (None, None, None)


def refusal(config: NodeConfig) -> str:
    with pytest.raises(ConfigError) as caught:
        Tls.load(config)
    return str(caught.value)


def test_missing_or_malformed_files_are_rejected(tmp_path: Path, good: NodeConfig) -> None:
    nothing, something = tmp_path / "none.pem", tmp_path / "some.pem"
    something.write_text("something else")
    something.chmod(0o600)
    for setting in ("ca", "certificate", "key", "client_ca"):
        for path, says in ((nothing, "cannot be read"), (something, "in PEM form")):
            said = refusal(with_files(good, **{setting: path}))
            assert said.startswith(f"tls.{setting}: {path}")
            assert says in said


def test_a_world_readable_key_is_rejected(good: NodeConfig) -> None:
    assert good.tls is not None
    for bits in (0o604, 0o602, 0o644):
        good.tls.key.chmod(bits)
        said = refusal(good)
        assert said.startswith("tls.key: ")
        assert f"chmod o= {good.tls.key}" in said
    good.tls.key.chmod(0o640)
    Tls.load(good)


def test_a_key_of_another_certificate_is_rejected(pki: Pki, good: NodeConfig) -> None:
    assert "does not belong to the certificate in" in refusal(with_files(good, key=pki.node("n7").key))


def test_a_chain_begins_with_the_node_s_own_certificate(pki: Pki, good: NodeConfig) -> None:
    assert good.tls is not None
    own = good.tls.certificate.read_bytes()
    good.tls.certificate.write_bytes(own + pki.ca.read_bytes())
    Tls.load(good)
    good.tls.certificate.write_bytes(pki.ca.read_bytes() + own)
    assert re.fullmatch(
        r"tls.key: .*begins with another certificate: the one for .*\.key must come first.*", refusal(good)
    )


LINES: dict[str, Callable[[str], str]] = {
    "indented": lambda text: "".join(f"  {line}\n" for line in text.splitlines()),
    "joined": lambda text: text.replace("\n", ""),
    "with \\n for line breaks": lambda text: text.replace("\n", "\\n"),
    "in quotes": lambda text: f'"{text}"',
}


@pytest.mark.parametrize("setting", ["ca", "certificate", "key"])
@pytest.mark.parametrize("form", LINES)
def test_indented_or_joined_pem_lines_are_reported(good: NodeConfig, pki: Pki, setting: str, form: str) -> None:
    assert good.tls is not None
    file: Path = getattr(good.tls, setting)
    file.write_text(LINES[form](file.read_text()))
    said = refusal(good)
    assert f"the lines of {file} are indented or joined" in said


@pytest.mark.parametrize("setting", ["ca", "certificate", "key"])
def test_a_utf16_file_from_powershell_is_reported(good: NodeConfig, setting: str) -> None:
    assert good.tls is not None
    file: Path = getattr(good.tls, setting)
    file.write_text(file.read_text(), encoding="utf-16")
    assert f"{file} is in UTF-16" in refusal(good)


def test_an_encrypted_key_is_rejected_without_a_password_prompt(good: NodeConfig) -> None:
    assert good.tls is not None
    key = load_pem_private_key(good.tls.key.read_bytes(), password=None)
    good.tls.key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")))
    assert "is encrypted" in refusal(good)


def test_validity_dates_are_checked(pki: Pki, good: NodeConfig, caplog: pytest.LogCaptureFixture) -> None:
    old = pki.node("n1", now=long_ago(), days=10)
    said = refusal(with_files(good, certificate=old.certificate, key=old.key))
    assert "tls.certificate: " in said
    assert f"expired on {parsed(old.certificate).not_valid_after_utc:%Y-%m-%d %H:%M}" in said
    early = pki.node("n1", now=datetime.now(UTC) + timedelta(days=2))
    assert "clock" in refusal(with_files(good, certificate=early.certificate, key=early.key))
    caplog.clear()
    soon = pki.node("n1", days=10)
    Tls.load(with_files(good, certificate=soon.certificate, key=soon.key))
    (line,) = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert f"expires on {parsed(soon.certificate).not_valid_after_utc:%Y-%m-%d %H:%M}" in line.getMessage()


def test_an_expired_ca_is_rejected(tmp_path: Path, good: NodeConfig) -> None:
    authority = Authority.make(tmp_path / "old", "test", days=1, now=long_ago())
    assert "tls.ca: " in (said := refusal(with_files(good, ca=authority.file)))
    assert "expired" in said


def test_a_certificate_from_another_ca_is_rejected(tmp_path: Path, good: NodeConfig) -> None:
    other = Pki(tmp_path / "other")
    assert "was not issued by" in refusal(with_files(good, ca=other.ca))
    both = tmp_path / "both.pem"
    assert good.tls is not None
    both.write_bytes(other.ca.read_bytes() + good.tls.ca.read_bytes())
    Tls.load(with_files(good, ca=both))


def test_a_certificate_for_another_node_is_rejected(pki: Pki, good: NodeConfig) -> None:
    other, client = pki.node("n2"), pki.client("n1")
    said = refusal(with_files(good, certificate=other.certificate, key=other.key))
    assert "is not for node n1 of cluster test (it names n2)" in said
    assert "URI:urn:outlast:test:node:n1" in said
    said = refusal(with_files(good, certificate=client.certificate, key=client.key))
    assert "names no node of this cluster" in said
    said = refusal(replace(good, cluster="shop"))
    assert "is not for node n1 of cluster shop" in said
    assert said.endswith("contain URI:urn:outlast:test:node:n1 instead of URI:urn:outlast:shop:node:n1")


def test_a_certificate_for_another_address_is_rejected(pki: Pki, good: NodeConfig) -> None:
    elsewhere = pki.node("n1", "10.0.0.1")
    said = refusal(with_files(good, certificate=elsewhere.certificate, key=elsewhere.key))
    assert "is not for 127.0.0.1, where the API listens" in said


def test_the_api_can_use_a_separate_certificate(tmp_path: Path, pki: Pki, good: NodeConfig) -> None:
    public = Pki(tmp_path / "public")
    pair = public.participant("api")
    shown = {"api_certificate": pair.certificate, "api_key": pair.key}
    Tls.load(with_files(good, **shown, api_ca=public.ca))
    Tls.load(with_files(good, **shown))  # issued by somebody whom the system trusts, one hopes
    assert "tls.api_certificate: " in refusal(with_files(good, **shown, api_ca=pki.ca))
    assert "tls.api_key: " in refusal(with_files(good, **shown | {"api_key": pki.node("n2").key}))
    with pytest.raises(ConfigError, match="must be set together"):
        with_files(good, api_certificate=pair.certificate)


def test_the_certificate_for_calls_to_participants_is_checked(tmp_path: Path, pki: Pki, good: NodeConfig) -> None:
    client = pki.client("nodes")
    files = ParticipantFiles(ca=pki.ca, certificate=client.certificate, key=client.key)
    assert Tls.load(replace(good, participants=files)).participants is not None
    assert "participants.key: " in refusal(replace(good, participants=replace(files, key=tmp_path / "none")))
    assert "participants.ca: " in refusal(replace(good, participants=replace(files, ca=tmp_path / "none")))
    with pytest.raises(ConfigError, match="must be set together"):
        replace(files, key=None)


# ------------------------------------------------------------------------------------------------ settings


def node_toml(*, top: str = "", tls: str = "", api: str = "127.0.0.1:7001", raft: str = "127.0.0.1:8001") -> str:
    secret = "" if "secret" in top else 'secret = "0123456789abcdef"'
    return f"""
cluster = "test"
node = "n1"
data = "data"
{secret}
{top}
{tls}
[[nodes]]
id = "n1"
api = "{api}"
raft = "{raft}"
"""


FILES = '[tls]\nca = "ca.pem"\ncertificate = "n1.pem"\nkey = "n1.key"\n'


def load(tmp_path: Path, **parts: str) -> NodeConfig:
    path = tmp_path / "node.toml"
    path.write_text(node_toml(**parts))
    return NodeConfig.load(path)


def keep(path: Path, text: str, bits: int = 0o600) -> None:
    path.write_text(text)
    path.chmod(bits)


def test_paths_are_relative_to_the_configuration_and_urls_become_https(tmp_path: Path) -> None:
    config = load(tmp_path, tls=FILES)
    assert config.tls == TlsFiles(ca=tmp_path / "ca.pem", certificate=tmp_path / "n1.pem", key=tmp_path / "n1.key")
    assert config.tls.trusted == tmp_path / "ca.pem"
    assert config.me.url == "https://127.0.0.1:7001"
    assert load(tmp_path).me.url == "http://127.0.0.1:7001"


@pytest.mark.parametrize(
    ("parts", "says"),
    [
        ({"tls": '[tls]\nkey = "n1.key"'}, "tls lacks ca, certificate"),
        ({"tls": FILES + 'cert = "x"'}, "tls has no setting 'cert'"),
        ({"tls": FILES + "api_ca = 5"}, "api_ca in tls must name a file"),
        ({"tls": FILES + 'api_key = "x"'}, "must be set together"),
        ({"tls": FILES + 'client_ca = "x"'}, "client_ca needs a token"),
        ({"top": "tls = 5"}, "tls must be a table"),
        ({"tls": "[participants]\nurl = 'x'"}, "participants has no setting 'url'"),
        ({"top": 'token_file = ""'}, "token_file must name a file"),
        ({"top": 'token_file = "none"'}, "cannot be read"),
        ({"top": 'token = "0123456789abcdef"\ntoken_file = "x"'}, "not both"),
        ({"top": 'older_tokens = ["x"]'}, "no setting 'older_tokens'"),
        ({"top": 'token = "0123456789 abcdef"'}, "printable ASCII without spaces"),
        ({"api": "10.0.0.1:7001"}, "10.0.0.1:7001 is not on loopback"),
        ({"raft": "10.0.0.1:8001"}, "outlast certs DIR --cluster test --node n1=10.0.0.1"),
        ({"api": "0.0.0.0:7001", "tls": FILES}, "the API needs a token"),
        ({"api": "10.0.0.1:7001", "top": f'token = "{TOKEN}"'}, "so TLS is required"),
    ],
)
def test_invalid_tls_settings_are_rejected(tmp_path: Path, parts: dict[str, str], says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, **parts)
    assert says in str(caught.value)


def test_a_non_loopback_address_is_accepted_with_tls_and_a_token(tmp_path: Path) -> None:
    load(tmp_path, raft="10.0.0.1:8001", tls=FILES)
    keep(tmp_path / "token", TOKEN)
    config = load(tmp_path, api="10.0.0.1:7001", raft="10.0.0.1:8001", top='token_file = "token"', tls=FILES)
    assert config.token == TOKEN


def test_secrets_from_files_are_never_shown(tmp_path: Path) -> None:
    secret, older, participant = "s" * 20, "o" * 20, "p" * 20
    keep(tmp_path / "token", f"{TOKEN}\n\n{older}\n")
    keep(tmp_path / "secret", f" {secret}\n")
    keep(tmp_path / "participant", participant, 0o640)
    top = 'token_file = "token"\nsecret_file = "secret"\nparticipant_token_file = "participant"'
    config = load(tmp_path, top=top)
    assert (config.token, config.older_tokens, config.secret) == (TOKEN, (older,), secret)
    assert (config.participant_token, config.token_file) == (participant, tmp_path / "token")
    assert not any(text in repr(config) for text in (TOKEN, older, secret, participant))
    for text in ("short", "two words of a token", "too much of\na secret", "t\u00f6ken-of-sixteen", "\n"):
        keep(tmp_path / "secret", text)
        keep(tmp_path / "token", text)
        with pytest.raises(ConfigError) as caught:
            load(tmp_path, top=top)
        assert text.strip() == "" or text not in str(caught.value)
        assert caught.value.__cause__ is None or text not in repr(caught.value.__cause__.__cause__)
    keep(tmp_path / "secret", secret, 0o644)
    keep(tmp_path / "token", TOKEN)
    with pytest.raises(ConfigError, match=r"secret_file: .*chmod o="):
        load(tmp_path, top=top)


# ------------------------------------------------------------------------------------------------ participants


def test_a_participants_files_are_checked(tmp_path: Path, pki: Pki) -> None:
    pair = pki.participant("stock")
    good = ServerSettings(certificate=pair.certificate, key=pair.key)
    assert server_context(good) is not None
    assert server_context(ServerSettings()) is None
    assert coordinator_context(ServerSettings()) is True
    junk = tmp_path / "junk"
    keep(junk, "junk")
    expired = pki.participant("old", now=long_ago(), days=10)
    for changed, says in (
        ({"certificate": tmp_path / "none"}, "certificate: .* cannot be read"),
        ({"certificate": junk}, "certificate: .* no certificate"),
        ({"certificate": expired.certificate, "key": expired.key}, "expired on .* UTC"),
        ({"key": tmp_path / "none"}, "key: .* cannot be read"),
        ({"key": junk}, "key: .* does not match"),
        ({"key": pki.node("n1").key}, "key: .* does not match"),
        ({"client_ca": junk, "caller_token": TOKEN}, "client_ca: .* cannot be used"),
    ):
        with pytest.raises(SettingsError, match=says):
            server_context(replace(good, **changed))
    with pytest.raises(SettingsError, match=r"coordinator_ca: .* cannot be used"):
        coordinator_context(ServerSettings(coordinator_ca=junk))
    own = pair.certificate.read_bytes()
    pair.certificate.write_bytes(pki.ca.read_bytes() + own)
    with pytest.raises(SettingsError, match=r"key: .* begins with another certificate"):
        server_context(good)
    pair.certificate.write_text(own.decode().replace("\n", " "))
    with pytest.raises(SettingsError, match=r"key: the lines of .* are indented or joined"):
        server_context(good)
    pair.certificate.write_bytes(own)
    pair.key.chmod(0o644)
    with pytest.raises(SettingsError, match="chmod o="):
        server_context(good)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"certificate": Path("x")}, "must be set together"),
        ({"client_ca": Path("x")}, "client_ca needs"),
        ({"older_caller_tokens": ("x",)}, "need a caller_token"),
        ({"coordinator_token": "t", "coordinators": ("http://10.0.0.1:1",)}, "in plain text"),
        ({"coordinator_token": "t", "coordinators": ("http://n1:1",)}, "in plain text"),
    ],
)
def test_incomplete_or_insecure_participant_settings_are_rejected(settings: dict[str, Any], says: str) -> None:
    with pytest.raises(SettingsError, match=says):
        ServerSettings(**settings)


def test_a_participant_may_send_its_token_over_loopback_or_tls() -> None:
    ServerSettings(coordinator_token="t", coordinators=("http://127.0.0.1:1", "http://localhost:1", "https://n1:1"))
    ServerSettings(coordinators=("http://10.0.0.1:1",))
