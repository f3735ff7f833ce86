"""`outlast certs`: creates a cluster's CA, certificates and configuration, and explains where to install them."""

import argparse
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from outlast.coordinator.callers import Role
from outlast.coordinator.credentials import participant_token_path
from outlast.coordinator.reading.addresses import joined
from outlast.coordinator.tls import covers_host, read_certificates
from outlast.participants.cli.argument_types import a_path

from ..caller_files import CALLERS_FILE, CallersEdit, MadeCaller, WantedCaller
from ..certificates import (
    Authority,
    CertificateKind,
    CertificateTrouble,
    Wanted,
    check_room,
    existing_hosts,
    make_file,
    make_secret,
)
from .options import a_count, add_json, show_examples
from .terminal import FAILED, OK, complain, print_json

API_PORT: Final = 7001
RAFT_PORT: Final = 7101

_SETTINGS: Final = """# Use this file on all nodes, and select the node in the environment: OUTLAST_NODE=n1
cluster = "{cluster}"
data = "/var/lib/outlast/data"
listen = "{listen}"  # the ports come from the [[nodes]] entries
secret_file = "secret"
token_file = "token"
participant_token_file = "participant-token"
{callers}
[tls]
ca = "ca.pem"  # a node's own files are named after it: n1.pem and n1.key

[participants]
ca = "ca.pem"
{token_folder}"""

_CALLERS_SETTING: Final = f'callers_file = "{CALLERS_FILE}"'
_FOLDER_SETTING: Final = 'token_folder = "."'

_FIRST_CALLERS: Final = (WantedCaller("admin", Role.OPERATOR), WantedCaller("prometheus", Role.MONITOR))
"""The callers that `--roles` starts with, so that only the nodes ever need the cluster's token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Made:
    """What the command has created. `authority` is None if only callers were requested, and `callers` without roles."""

    authority: Authority | None
    is_new: bool
    files: Sequence[Path]
    replaced: Collection[Path]
    token: Path | None
    callers: Sequence[MadeCaller] | None
    new_participants: Sequence[str]


def certs_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast certs`."""
    command.set_defaults(run=certs)
    show_examples(
        command,
        "outlast certs tls --roles --cluster shop --node n1=host1,10.0.0.1 --node n2=host2 --node n3=host3",
        "outlast certs tls --caller web=client:stock,payments --caller eve=operator",
        "outlast certs tls --add-node n4=host4",
        "outlast certs tls --client ann --participant inventory=stock.example.com",
        "outlast certs tls --participant stock=stock.shop.svc    covers all forms of a Kubernetes name",
        "outlast certs tls --node n1=host1,10.0.0.1 --renew      replaces n1.pem and n1.key",
    )
    command.add_argument(
        "folder", type=a_path, metavar="DIR", help="the CA's directory, existing or new; keep it off the nodes"
    )
    command.add_argument("--cluster", metavar="NAME", help="the name of the cluster; required to create a CA")
    for option, metavar, text in (
        ("--node", "ID=HOST,...", "a node and its host names or addresses"),
        ("--add-node", "ID=HOST,...", "like --node, and also add a [[nodes]] entry to node.toml"),
        ("--client", "NAME", "a client that authenticates with a certificate instead of the token"),
        ("--participant", "NAME=HOST,...", "a participant's server and its host names or addresses"),
        ("--caller", "NAME=ROLE[:PARTICIPANT,...]", f"a caller with a token of its own; roles: {', '.join(Role)}"),
    ):
        command.add_argument(option, action="append", default=[], metavar=metavar, help=text)
    command.add_argument(
        "--roles", action="store_true", help="give every caller and participant its own token and the least privilege"
    )
    command.add_argument(
        "--days",
        type=a_count,
        default=825,
        metavar="N",
        help="days until the certificates expire (default: %(default)s)",
    )
    command.add_argument("--renew", action="store_true", help="replace existing certificates, keys and callers' tokens")
    add_json(command)


def certs(arguments: argparse.Namespace) -> int:
    """Create the requested certificates and callers, and the CA if there is none yet."""
    folder: Path = arguments.folder
    try:
        made = _make(arguments, folder)
    except CertificateTrouble as error:
        return complain(error, FAILED)
    if not arguments.json:
        _explain(arguments, made)
        return OK
    described: dict[str, object] = {
        "cluster": made.authority and made.authority.cluster,
        "ca": made.authority and str(made.authority.file),
        "token_file": None if made.token is None else str(made.token),
        "config": str(folder / "node.toml") if made.is_new else None,
        "certificates": [{"certificate": str(file), "key": str(file.with_suffix(".key"))} for file in made.files],
    }
    if made.callers is not None:
        described["callers_file"] = str(folder / CALLERS_FILE)
        described["callers"] = [
            {"name": each.name, "role": each.role.value, "token_file": each.token_file and str(each.token_file)}
            for each in made.callers
        ]
    print_json(described)
    return OK


def _make(arguments: argparse.Namespace, folder: Path) -> _Made:
    wanted = [
        *(_wanted(CertificateKind.NODE, text) for text in (*arguments.node, *arguments.add_node)),
        *(_wanted(CertificateKind.CLIENT, text) for text in arguments.client),
        *(_wanted(CertificateKind.PARTICIPANT, text) for text in arguments.participant),
    ]
    # Renewal creates no tokens: the participant may use the shared token, or its caller may have been revoked.
    new_participants = [
        name
        for name in _names(arguments.participant)
        if not (folder / f"{CertificateKind.PARTICIPANT.file(name)}.pem").exists()
    ]
    existing = set(folder.glob("*.pem"))
    edit = _edit_callers(arguments, folder, new_participants)
    if wanted:
        makes = not Authority.there(folder)
        authority, files = _issue(arguments, folder, wanted, makes=makes, has_roles=edit is not None)
    elif not (arguments.roles or arguments.caller):
        raise CertificateTrouble(
            "specify at least one certificate or caller: --node n1=host,address, --client NAME, --participant "
            "NAME=host or --caller NAME=ROLE"
        )
    elif not folder.is_dir():
        raise CertificateTrouble(f"{folder} is not a directory; for a new cluster, add --cluster NAME --node n1=host")
    else:
        makes, authority, files = False, None, []  # callers need no CA
    if edit is not None:
        edit.save()
        for name in new_participants:
            make_secret(participant_token_path(folder, name))
    if arguments.renew:
        _warn_of_nothing_to_renew(folder, [file for file in files if file not in existing], is_new_ca=makes)
    token = folder / "token"
    callers = None if edit is None else edit.made
    return _Made(
        authority=authority,
        is_new=makes,
        files=files,
        replaced=existing.intersection(files),
        token=token if token.exists() else None,
        callers=callers,
        new_participants=new_participants,
    )


def _edit_callers(arguments: argparse.Namespace, folder: Path, new_participants: Sequence[str]) -> CallersEdit | None:
    """The changes to the callers, or None without roles. A directory that has a callers file keeps using roles."""
    is_first = not (folder / CALLERS_FILE).exists()
    if is_first and not (arguments.roles or arguments.caller):
        return None
    edit = CallersEdit(folder)
    for caller in map(WantedCaller.parse, arguments.caller):
        has_token = caller.name not in arguments.client or bool(edit.hashes(caller.name))
        edit.add(replace(caller, has_token=has_token), renew=arguments.renew)
    for caller in _FIRST_CALLERS if arguments.roles and is_first else ():  # later, a missing one may have been revoked
        if edit.get(caller.name) is None:
            edit.add(caller)
    for name in new_participants:
        if (existing := edit.get(name)) is None:
            edit.add(WantedCaller(name, Role.PARTICIPANT), renew=arguments.renew)
        elif existing.role is not Role.PARTICIPANT:
            raise CertificateTrouble(
                f"the caller {name} has the role {existing.role}, so the participant cannot use that name; nothing was "
                f"created. Give that caller another name, such as {name}-app"
            )
    for name in _names(arguments.client):
        if edit.get(name) is None:
            raise CertificateTrouble(
                f"the certificate of {name} needs a role; nothing was created. Add --caller {name}=ROLE"
            )
    return edit


def _issue(
    arguments: argparse.Namespace, folder: Path, wanted: Sequence[Wanted], *, makes: bool, has_roles: bool
) -> tuple[Authority, list[Path]]:
    """Create the certificates. makes: create the CA, the configuration and the secrets too."""
    if makes and (arguments.cluster is None or not arguments.node):
        raise CertificateTrouble(
            f"{folder} contains no CA; to create one, specify the cluster's name and nodes: --cluster NAME --node "
            "n1=host"
        )
    check_room(folder, wanted, renew=arguments.renew)
    authority = Authority.make(folder, arguments.cluster) if makes else Authority.open(folder)
    if arguments.cluster not in (None, authority.cluster):
        raise CertificateTrouble(
            f"{folder} contains the CA of cluster {authority.cluster}, not {arguments.cluster}; use another directory"
        )
    old_hosts = [existing_hosts(folder, each) for each in wanted]
    files = authority.issue(wanted, days=arguments.days, renew=arguments.renew)
    for file, hosts in zip(files, old_hosts, strict=True):
        _warn_of_dropped_hosts(file, hosts)
    _warn_of_expiring_ca(authority, arguments.days)
    if arguments.node or arguments.add_node:
        _warn_of_another_cluster(folder / "node.toml", authority)
    if makes:
        nodes = [_wanted(CertificateKind.NODE, text) for text in arguments.node]
        _write_settings(folder / "node.toml", authority.cluster, nodes, has_roles=has_roles)
        _warn_of_shared_addresses(nodes)
    elif (folder / "node.toml").exists():
        _add_rows(folder / "node.toml", [_wanted(CertificateKind.NODE, text) for text in arguments.add_node])
    for name in (
        ("token", "secret", "participant-token") if makes else ("participant-token",) * bool(arguments.participant)
    ):
        make_secret(folder / name)
    return authority, files


def _names(options: Sequence[str]) -> list[str]:
    return [text.partition("=")[0] for text in options]


def _wanted(kind: CertificateKind, text: str) -> Wanted:
    name, _, hosts = text.partition("=")
    return Wanted(kind=kind, name=name, hosts=tuple(host.strip(" []") for host in hosts.split(",") if host.strip()))


def _write_settings(file: Path, cluster: str, nodes: Sequence[Wanted], *, has_roles: bool) -> None:
    """Write the configuration that all nodes share, with the ports that the manual uses."""
    listen = "::" if any(":" in node.hosts[0] for node in nodes) else "0.0.0.0"
    settings = _SETTINGS.format(
        cluster=cluster,
        listen=listen,
        callers=f"{_CALLERS_SETTING}\n" if has_roles else "",
        token_folder=f"{_FOLDER_SETTING}  # each participant's own token: participant-NAME.token\n"
        if has_roles
        else "",
    )
    make_file(file, settings + "".join(map(_row, nodes)))


def _warn_of_shared_addresses(nodes: Sequence[Wanted]) -> None:
    """Not an error, because the certificates are valid for nodes that share a machine."""
    hosts = [node.hosts[0].lower() for node in nodes]
    if names := [node.name for node in nodes if hosts.count(node.hosts[0].lower()) > 1]:
        complain(
            f"warning: these nodes have the same address as another node: {', '.join(names)}. Before you start them, "
            "give each one its own host or its own ports in node.toml",
            OK,
        )


def _warn_of_dropped_hosts(file: Path, old_hosts: Sequence[str]) -> None:
    """Not an error, because a node that has moved no longer needs its old address."""
    (certificate,) = read_certificates(file, file.name)
    if dropped := [host for host in old_hosts if not covers_host(certificate, host)]:
        complain(
            f"warning: {file.name} is no longer valid for these hosts: {', '.join(dropped)}. If they are still in use, "
            "renew the certificate again, and list all of its hosts",
            OK,
        )


def _warn_of_nothing_to_renew(folder: Path, created: Sequence[Path], *, is_new_ca: bool) -> None:
    """Not an error, because a script may pass `--renew` on every run, including the first."""
    if is_new_ca:
        complain(
            f"warning: {folder} contained no CA, so a new one was created. Existing nodes will not trust its "
            "certificates. If you meant to renew theirs, run the command on the directory of their CA",
            OK,
        )
    elif created:
        names = ", ".join(file.name for file in created)
        complain(f"warning: these certificates are new, so nothing was renewed for them: {names}", OK)


def _warn_of_another_cluster(file: Path, authority: Authority) -> None:
    """Not an error, because the nodes may use another configuration file."""
    found = re.search(rb"""(?m)^\s*cluster\s*=\s*["']([\w-]+)["']""", file.read_bytes()) if file.is_file() else None
    if found is not None and (name := found[1].decode()) != authority.cluster:
        complain(
            f"warning: the nodes of cluster {name} ({file}) will reject these certificates. The certificates are for "
            f"cluster {authority.cluster}, which is the organization in the subject of {authority.file}. If you use "
            "your own CA, issue the certificates with your own tools (`outlast help SECURITY`)",
            OK,
        )


def _warn_of_expiring_ca(authority: Authority, days: int) -> None:
    if (authority.expiry - datetime.now(UTC)).days + 1 < days:
        complain(
            f"warning: the certificates are valid for less than {days} days, because they expire with their CA on "
            f"{authority.expiry:%Y-%m-%d}. To replace the CA, see `outlast help SECURITY`",
            OK,
        )


def _add_rows(file: Path, nodes: Sequence[Wanted]) -> None:
    """Append a `[[nodes]]` entry for each node that the file does not list yet."""
    there = file.read_bytes()
    if rows := [_row(node) for node in nodes if not re.search(rf"""\bid *= *["']{node.name}["']""".encode(), there)]:
        with file.open("a") as out:
            out.writelines(rows)


def _row(node: Wanted) -> str:
    api, raft = (joined(node.hosts[0], port) for port in (API_PORT, RAFT_PORT))
    return f'\n[[nodes]]\nid = "{node.name}"\napi = "{api}"\nraft = "{raft}"\n'


def _explain(arguments: argparse.Namespace, made: _Made) -> None:
    folder: Path = arguments.folder
    has_roles = made.callers is not None
    if made.is_new and made.authority is not None:
        print(f"created the CA of cluster {made.authority.cluster}: {made.authority.file}")
        print(f"  keep {folder / 'ca.key'} off the nodes: anyone who has it can impersonate any of them")
        print(f"created {folder / 'node.toml'}, the configuration of all nodes")
    for file in made.files:
        verb = "replaced" if file in made.replaced else "created"
        print(f"{verb} {file} and {file.with_suffix('.key').name}")
    if made.callers:
        _explain_callers(folder, made.callers, is_new=made.is_new)
    elif not made.files:
        print(f"{folder} already uses roles; nothing was created. To add a caller, use --caller NAME=ROLE")
    if nodes := _names([*arguments.node, *arguments.add_node]):
        shared = "node.toml, ca.pem, token, participant-token, secret"
        if has_roles:
            shared += "".join(
                f", {path.name}" for path in [folder / CALLERS_FILE, *sorted(folder.glob("participant-*.token"))]
            )
        if arguments.renew and arguments.node and not made.is_new:
            print("\nFor a running node, copy only its new .pem and .key to its machine, and send the node SIGHUP.")
            print(f"For a new machine, also copy {shared} from a running node. Then run:")
        else:
            print(f"\nCopy {shared} and the node's own .pem and .key to each node's machine. Then run:")
        print(f"  OUTLAST_NODE={nodes[0]} outlast node --config node.toml")
    if arguments.add_node:
        print(
            "If the cluster has several nodes, add the new [[nodes]] entries to each node.toml, and restart the nodes "
            'one at a time. If it has only one, follow "From one node to three" instead (`outlast help OPERATIONS`).'
        )
    has_tokens = any(folder.glob("caller-*.token")) or not has_roles
    if made.token is not None and has_tokens and len(made.files) > len(arguments.client):
        token = "caller-NAME.token" if has_roles else "token"
        print(f"\nCommands and clients: outlast tx list --url https://HOST:7001 --ca ca.pem --token-file {token}")
    if arguments.client:
        _explain_clients(_names(arguments.client), has_roles=has_roles)
    for name in _names(arguments.participant):
        if name in made.new_participants:
            _explain_participant(folder, name, has_roles=has_roles)
        else:
            print(f"\nCopy the new .pem and .key of {name} to its machine, and send the participant SIGHUP.")
            print("Renewing a certificate changes no tokens. To create or replace those, see `outlast help SECURITY`.")


def _explain_clients(names: Sequence[str], *, has_roles: bool) -> None:
    print('\nTo authenticate clients by certificate, add to [tls] in every node.toml: client_ca = "ca.pem"')
    for name in names:
        stem = CertificateKind.CLIENT.file(name)
        print(f"The client {name} then connects with:")
        print(f'  Client(["https://HOST:7001"], ca="ca.pem", certificate="{stem}.pem", key="{stem}.key")')
    advice = "To create a caller with a token, use --caller without --client" if has_roles else "Use --token-file token"
    print(f"The outlast command cannot present a certificate. {advice}.")


def _explain_callers(folder: Path, callers: Sequence[MadeCaller], *, is_new: bool) -> None:
    for each in callers:
        proof = (
            "it authenticates with its certificate" if each.token_file is None else f"its token is in {each.token_file}"
        )
        print(f"{'renewed' if each.older else 'created'} the caller {each.name} ({each.role}): {proof}")
        for hashed in each.older:
            print(f"  once it uses the new token, revoke the old one: delete {hashed[:19]}... from {CALLERS_FILE}")
    if not is_new:
        print(f"\nCopy {folder / CALLERS_FILE} to every node, and send each of them SIGHUP.")
        if not _has_setting(folder, "callers_file"):
            print(
                "If the nodes do not use that file yet, add this line at the top of every node.toml, and restart "
                f"them: {_CALLERS_SETTING}\n"
                "See `outlast help SECURITY` for the order."
            )


def _explain_participant(folder: Path, name: str, *, has_roles: bool) -> None:
    stem, own = CertificateKind.PARTICIPANT.file(name), participant_token_path(folder, name).name
    token, participant_token = (f"caller-{name}.token", own) if has_roles else ("token", "participant-token")
    print(f"\nThe participant's server: --certificate {stem}.pem --key {stem}.key --ca ca.pem \\")
    print(f"    --token-file {token} --participant-token-file {participant_token}")
    if not (folder / "node.toml").exists():
        print('In every node.toml: participant_token_file = "participant-token", and in [participants]: ca = "ca.pem"')
    if has_roles:
        print(f"Every node needs {own} too, next to node.toml, and then SIGHUP.")
        if not _has_setting(folder, "token_folder"):
            print(f"If a node.toml lacks this line under [participants], add it and restart: {_FOLDER_SETTING}")


def _has_setting(folder: Path, name: str) -> bool:
    file = folder / "node.toml"
    return file.is_file() and re.search(rf"(?m)^\s*{name}\s*=".encode(), file.read_bytes()) is not None
