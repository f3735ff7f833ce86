"""Runs a participant as a separate process that can be killed and restarted with its data."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from ..certificates import CertificateKind
from ..http_client import Caller, Unreachable
from ..response_checks import former_url
from .ports import HOST, require_free
from .process import Identity, Process, ProcessTrouble, Program, arguments
from .starting import listening

_REGISTER_S: Final = 30.0
"""The timeout for a registration. It is generous because the machine may be busy."""


class Service(Process):
    """A participant's process, `python -m MODULE ARGUMENTS...`, which listens at `url`.

    name: the name under which it is registered, also used in messages.
    folder: the directory for its log, created if missing.
    ca: the CA that issued its certificate, if its URL is https.
    owner: the process that it must not outlive; None means this process.
    detached: it has no owner, and keeps running.
    """

    def __init__(
        self,
        name: str,
        *,
        module: str,
        arguments: Sequence[str],
        url: str,
        folder: Path,
        ca: Path | None = None,
        owner: Identity | None = None,
        detached: bool = False,
    ) -> None:
        program = Program(module=module, arguments=tuple(arguments), log=folder / "log.txt")
        super().__init__(name, program, owner=None if detached else owner or Identity.mine())
        self.url = url.rstrip("/")
        self.ca = ca

    @classmethod
    def shop(
        cls,
        name: str,
        *,
        data: Path,
        port: int,
        coordinators: Sequence[str],
        folder: Path | None = None,
        tls: Path | None = None,
        detached: bool = False,
    ) -> Service:
        """One of the example shop's services: inventory, payments or orders. Their databases are in `data`.

        tls: the directory with the service's certificate, the CA and the tokens, as created by `layout.py`.
        """
        words = arguments(name, "--data", data.absolute(), "--port", port)
        for url in coordinators:
            words += ("--coordinator", url)
        if tls is not None:
            stem = CertificateKind.PARTICIPANT.file(name)
            words += arguments("--certificate", tls / f"{stem}.pem", "--key", tls / f"{stem}.key")
            words += arguments("--coordinator-ca", tls / "ca.pem", "--coordinator-token-file", tls / "token")
            words += arguments("--caller-token-file", tls / "participant-token")
        return cls(
            name,
            module="outlast.participants.shop",
            arguments=words,
            url=f"http{'' if tls is None else 's'}://{HOST}:{port}",
            folder=folder or data / name,
            ca=None if tls is None else tls / "ca.pem",
            detached=detached,
        )

    @property
    def port(self) -> int:
        """The loopback port on which the service listens."""
        port = urlsplit(self.url).port
        assert port is not None, "local services have ports of their own"
        return port

    def spawn(self, *more: str) -> Identity:
        """Start the service without waiting for it. Raises `ProcessTrouble`, for example if its port is in use."""
        if not self.alive:
            require_free(self.port, self.name)
        return super().spawn(*more)

    async def start(self) -> None:
        """Start the service and wait until it listens. Raises `ProcessTrouble`."""
        self.spawn()
        await self.ready()

    async def ready(self) -> None:
        """Wait until the service listens. Raises `ProcessTrouble`."""
        await listening({self: f"{self.url}/healthz"}, ca=self.ca)


async def register(
    nodes: Sequence[str],
    name: str,
    url: str,
    *,
    batch: bool = True,
    token: str | None = None,
    ca: Path | None = None,
    topics: Sequence[str] = (),
    operations: Sequence[str] = (),
) -> str | None:
    """Register `name` with the cluster at `nodes`. Returns the previous URL if it changed. Raises `ProcessTrouble`.

    token, ca: see `Caller`.
    topics: topics to subscribe to, in addition to the participant's existing ones.
    operations: the names of all its operations, if they are known.
    """
    async with Caller(nodes, token=token, ca=ca) as caller:
        body: dict[str, Any] = {"url": url, "batch": batch, **({"topics": topics} if topics else {})}
        put = partial(caller.anywhere, "PUT", f"/v1/participants/{name}", within_s=_REGISTER_S)
        try:
            answer = await put(body=body | {"operations": operations} if operations else body)
            if operations and answer.code == "unknown_field":  # older nodes do not know the field
                answer = await put(body=body)
        except Unreachable as error:
            raise ProcessTrouble(f"{name} could not be registered: {error}") from error
    if answer.status not in (200, 201, 204):
        raise ProcessTrouble(f"{name} could not be registered: {answer.trouble}")
    return former_url(answer)
