"""The settings of a participant's server. Every limit has a name, and the relations between limits are validated."""

import math
from dataclasses import dataclass, field, is_dataclass
from pathlib import Path
from urllib.parse import urlsplit

from outlast.coordinator.reading.addresses import Misspelt, is_loopback, node_url
from outlast.coordinator.reading.names import fault_of


class SettingsError(ValueError):
    """A setting is invalid. The message names the setting and says how to correct it."""


class DatabaseSettingsError(SettingsError, AssertionError):
    """A limit of a database participant is invalid. Programs written for 0.2.0 catch this as `AssertionError`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings:
    """Settings of `participants.server`.

    name: the name under which the participant is registered. Published events are not delivered unless `name` and
        `coordinators` are set.
    exception_messages: report the message of an operation's unhandled exception to the coordinator, and not only its
        class. A message may hold secrets, and every client of the cluster can read it.

    Access settings:

    coordinators: the base URLs of the nodes that are asked for outcomes, in rotation. Only these, and the nodes that
        they list, are trusted.
    caller_token: the bearer token that callers must send. It may be None only on loopback.
    older_caller_tokens: further accepted tokens, so that the token can be rotated.
    coordinator_token: the bearer token sent to coordinators. Beyond loopback, their URLs must use https.

    TLS settings, all PEM files (see `participants.server.tls`):

    certificate, key: the server's certificate and private key. Set both or neither; they are required beyond loopback.
    client_ca: a caller that presents a node's certificate from this CA needs no token.
    coordinator_ca: the CA of the coordinators' certificates. None means the system's trust store.

    Times, in seconds:

    answer_within_s: a message that takes longer is answered `Pending`, and its work continues.
    stragglers_within_s: once one message of a batch is answered, the others get this long, or as long as the first
        took.
    list_within_s: if the manager takes longer to list its branches, `GET /branches` returns the server's cached list.
    in_doubt_after_s: how long a prepared branch waits for its decision before the coordinators are asked.
    ask_backoff_s, ask_backoff_cap_s: the first and the longest delay between outcome queries for one branch. The delay
        doubles each time, and jitter shortens it by up to half.
    sweep_every_s: the interval between scans of all prepared branches, including those that applications prepared and
        those from before the server started.
    discover_every_s: the interval between requests for the cluster's current nodes.
    ask_within_s: the timeout of one such request, or of one outcome query, to one coordinator.
    first_request_within_s: a new connection is closed unless it has sent a request's headers by then.
    idle_within_s: an idle connection is closed after this time. Nodes close theirs after 30 seconds.
    body_within_s: the time limit for receiving a request's body.
    stop_within_s: how long a shutdown waits for open requests. A running batch is always finished.

    Size limits:

    connections_limit: open connections from callers. A further one gets 503 and is closed. One node opens at most about
        a hundred.
    body_limit_bytes, batch_items_limit: the size of one request, and the number of messages in it.
    working_limit: prepares and new saga steps that are running or queued. Further ones are answered `Pending`.
    waiting_limit: messages of any kind that are running or queued. Above the limit, a commit or an abort displaces a
        queued prepare, and is answered `Pending` if there is none.
    asks_at_once: concurrent outcome queries.
    asks_per_s: outcome queries per second for one cluster.
    branches_limit: branches listed by `GET /branches`.
    """

    name: str | None = None
    exception_messages: bool = False

    coordinators: tuple[str, ...] = ()
    caller_token: str | None = field(default=None, repr=False)
    older_caller_tokens: tuple[str, ...] = field(default=(), repr=False)
    coordinator_token: str | None = field(default=None, repr=False)

    certificate: Path | None = None
    key: Path | None = None
    client_ca: Path | None = None
    coordinator_ca: Path | None = None

    answer_within_s: float = 1.0
    stragglers_within_s: float = 0.01
    list_within_s: float = 0.5
    in_doubt_after_s: float = 2.0
    ask_backoff_s: float = 0.1
    ask_backoff_cap_s: float = 2.0
    sweep_every_s: float = 5.0
    discover_every_s: float = 5.0
    ask_within_s: float = 1.0
    first_request_within_s: float = 10.0
    idle_within_s: float = 75.0
    body_within_s: float = 10.0
    stop_within_s: float = 5.0

    connections_limit: int = 512
    body_limit_bytes: int = 32 * 1024 * 1024
    batch_items_limit: int = 1024
    working_limit: int = 2048
    waiting_limit: int = 8192
    asks_at_once: int = 32
    asks_per_s: int = 400
    branches_limit: int = 10_000

    def __post_init__(self) -> None:
        for name in self.__slots__:
            value = getattr(self, name)
            if name != "exception_messages" and isinstance(value, (int, float)) and not (0 < value < math.inf):
                raise SettingsError(f"{name} must be positive, not {value}")
        if not isinstance(self.exception_messages, bool):
            raise SettingsError(f"exception_messages must be True or False, not {self.exception_messages!r}")
        if self.name is not None and (fault := fault_of(self.name)) is not None:
            raise SettingsError(f"name cannot be {fault}")
        if self.ask_backoff_s > self.ask_backoff_cap_s:
            raise SettingsError("ask_backoff_s must not exceed ask_backoff_cap_s")
        if self.working_limit > self.waiting_limit:
            raise SettingsError(
                "working_limit must not exceed waiting_limit, which also has to leave room for commits and aborts"
            )
        if self.batch_items_limit > self.waiting_limit:
            raise SettingsError("batch_items_limit must not exceed waiting_limit: one batch must fit")
        if (self.certificate is None) != (self.key is None):
            raise SettingsError("certificate and key must be set together")
        if self.client_ca is not None and (self.certificate is None or self.caller_token is None):
            raise SettingsError(
                "client_ca needs a certificate, a key and a caller_token: without them, callers are not authenticated"
            )
        if self.older_caller_tokens and self.caller_token is None:
            raise SettingsError("older_caller_tokens need a caller_token")
        for token in (self.caller_token, self.coordinator_token, *self.older_caller_tokens):
            if token is not None and not (token and token.isascii() and token.isprintable() and " " not in token):
                raise SettingsError(
                    "a token must be printable ASCII without spaces or line breaks; if you read it from a file, call "
                    "strip() on the text"
                )
        object.__setattr__(self, "coordinators", tuple(map(_coordinator, self.coordinators)))
        for url in self.coordinators:
            parts = urlsplit(url)
            in_the_clear = parts.scheme == "http" and not is_loopback(parts.hostname or "")
            if in_the_clear and self.coordinator_token is not None:
                raise SettingsError(f"coordinator_token must not be sent to {url} in plain text: use its https URL")


def settings_or_default[Settings](settings: object, kind: type[Settings]) -> Settings:
    """Checks a `settings` argument. Servers and managers both have one, so it is easy to pass the wrong class."""
    if not settings:
        return kind()
    if isinstance(settings, kind):
        return settings
    if settings is kind:
        raise TypeError(f"settings must be an instance, not the class itself: write {kind.__name__}()")
    given = f"the class {settings.__name__}" if isinstance(settings, type) else type(settings).__name__
    message = f"settings must be a {kind.__name__}, not {given}"
    if isinstance(settings, dict):
        message += f": write {kind.__name__}(**settings)"
    elif isinstance(settings, ServerSettings):
        message += ": pass ServerSettings to the server that serves this manager, as in run(manager, settings=...)"
    elif kind is ServerSettings and is_dataclass(settings):
        message += ": pass a database's settings to its manager's constructor"
    raise TypeError(message)


def _coordinator(url: str) -> str:
    try:
        return node_url(url)
    except Misspelt as error:
        said = f"a coordinator must be an http URL such as http://127.0.0.1:7001, not {url!r}: {error}"
        raise SettingsError(said) from error
