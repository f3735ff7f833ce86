"""Builds the session of `branch.session(factory)`, with the class, options and listeners of the given factory."""

from functools import lru_cache
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session

from .branch_session import BranchSession
from .engine_setup import report_skipped_setup
from .local_settings import watch_local_settings
from .schema_maps import watch_schema_map
from .second_sessions import watch_for_second_sessions
from .session_block import SessionBlock

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession


def make_session(factory: Any, bind: Connection, block: SessionBlock) -> BranchSession:
    """The session of a plain function. Raises `TypeError` for an unsuitable factory."""
    if factory is None:
        _watch(bind, block)
        return BranchSession(bind, block=block)
    if isinstance(factory, scoped_session):
        factory = factory.session_factory
    kind, options = _class_and_options(factory, Session, "a sessionmaker or a Session class in a plain function")
    if (engine := _flask_engine(kind, options)) is not None:
        options |= {"bind": engine, "replaced_engine": engine}
    options = _options_for(bind, options)
    _watch(bind, block)
    return _branch_class(kind)(bind=bind, block=block, **options)


def make_async_session(factory: Any, bind: "AsyncConnection", block: SessionBlock) -> "AsyncSession":
    """The session of an async function. Call it in a greenlet. Raises `TypeError` for an unsuitable factory."""
    from sqlalchemy.ext.asyncio import AsyncSession  # needs greenlet, which SQLite does not

    assert bind.sync_connection is not None, "it has been started"
    if factory is None:
        _watch(bind.sync_connection, block)
        block.spares_earlier_writes = True
        return AsyncSession(bind, expire_on_commit=False, sync_session_class=BranchSession, block=block)
    wanted = "an async_sessionmaker or an AsyncSession class in an async function"
    kind, options = _class_and_options(factory, AsyncSession, wanted)
    # Applications attach listeners to an async session by making a sessionmaker its `sync_session_class`.
    inner = options.pop("sync_session_class", None) or kind.sync_session_class
    inner_kind, inner_options = _class_and_options(inner, Session, "a Session class as the sync_session_class")
    options = _options_for(bind.sync_connection, inner_options | options)
    _watch(bind.sync_connection, block)
    session: AsyncSession = kind(bind=bind, sync_session_class=_branch_class(inner_kind), block=block, **options)
    return session


def needs_final_commit(session: Session) -> bool:
    """Whether the block ends with `session.commit()`. A needless commit would run a factory's listeners again."""
    if not isinstance(session, _FactorySession) or session.dirty:
        return True
    # Even reading an expired attribute after a commit begins a new transaction.
    return session.in_transaction() and not session.has_only_read()


def _watch(bind: Connection, block: SessionBlock) -> None:
    """Starts the checks of the session's connection. Call it once `bind` has the options of the engine."""
    watch_for_second_sessions(bind, block)
    watch_local_settings(bind, lambda: block.commits)
    watch_schema_map(bind, lambda: block.commits)


def _class_and_options(factory: Any, base: type, wanted: str) -> tuple[Any, dict[str, Any]]:
    kind = getattr(factory, "class_", factory)
    if not (isinstance(kind, type) and issubclass(kind, base)):
        given = factory.__name__ if isinstance(factory, type) else f"this {type(factory).__name__} object"
        advice = "; pass its session_factory attribute instead" if hasattr(factory, "session_factory") else ""
        if isinstance(factory, scoped_session):
            advice = "; make the operation a plain function instead"
        raise TypeError(f"branch.session() needs {wanted}, and cannot use {given}{advice}")
    if kind is factory:
        return kind, {}
    if not type(factory).__call__.__module__.startswith("sqlalchemy."):
        raise TypeError("branch.session() cannot use a sessionmaker that overrides __call__; pass a plain sessionmaker")
    return kind, dict(factory.kw)


def _flask_engine(kind: type, options: dict[str, Any]) -> Engine | None:
    """The default engine of a Flask-SQLAlchemy session, which ignores `bind`. None for any other session."""
    if not any(base.__module__.startswith("flask_sqlalchemy.") for base in kind.__mro__) or "db" not in options:
        return None
    engine: Engine | None = options["db"].engines.get(None)
    return engine


def _options_for(bind: Connection, options: dict[str, Any]) -> dict[str, Any]:
    """The factory's options without its engine. Gives `bind` the engine's schema names, which select the tables."""
    engine = options.pop("bind", None)
    if engine is not None:
        report_skipped_setup(engine, bind)
        if "isolation_level" not in (options.get("execution_options") or ()):  # the session checks its own option
            _require_isolation_of(engine, bind)
        if schemas := engine.get_execution_options().get("schema_translate_map"):
            bind.execution_options(schema_translate_map=schemas)
    # The participant prepares the transaction, and the block commits even if the application has begun nothing.
    return options | {"twophase": False, "autobegin": True}


def _require_isolation_of(engine: Any, bind: Connection) -> None:
    """Raises `ValueError` if the branch is less isolated than `engine`, whose users would silently lose updates."""
    default = engine.dialect._on_connect_isolation_level  # noqa: SLF001  # the public accessor needs a connection
    level = (engine.get_execution_options().get("isolation_level") or default or "").upper().replace("_", " ")
    if level in ("REPEATABLE READ", "SERIALIZABLE", "AUTOCOMMIT"):
        dialect: Any = bind.dialect
        try:
            dialect.set_isolation_level(bind.connection.dbapi_connection, level)  # a branch's dialect only checks it
        except ValueError as error:
            raise ValueError(
                f"the sessionmaker's engine has isolation_level={level!r}, but {error}. "
                "To accept the branch's level, pass a sessionmaker whose engine has no isolation_level"
            ) from None


@lru_cache(maxsize=128)
def _branch_class(kind: type[Session]) -> type[BranchSession]:
    """A subclass inherits the event listeners of both its bases, including those that are added later."""
    return type(kind.__name__, (_FactorySession, kind), {})


class _FactorySession(BranchSession):
    """Rejects statements that the application's session class sends to another engine.

    replaced_engine: the engine for which the branch stands in, if the class selects that engine itself.
    """

    def __init__(self, *, bind: Connection, replaced_engine: Engine | None = None, **options: Any) -> None:
        self._branch_connection, self._replaced_engine = bind, replaced_engine
        super().__init__(bind=bind, **options)

    def get_bind(self, *arguments: Any, **options: Any) -> Connection:
        if super().get_bind(*arguments, **options) in (self._branch_connection, self._replaced_engine):
            return self._branch_connection
        if self._replaced_engine is not None:
            raise ValueError(
                "db.session would run this statement outside the branch, because it is not for the default database. "
                "For a database in SQLALCHEMY_BINDS, run another participant, and call branch.session() without "
                "arguments"
            )
        raise ValueError(
            "the session would run this statement outside the branch, because it chooses its own engine. Give "
            "branch.session() a sessionmaker without the binds option, whose class does not select an engine"
        )
