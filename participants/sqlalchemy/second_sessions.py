"""Warns if the application binds a second session to the connection of a `branch.session()` block.

SQLAlchemy ignores the commits of a session that joins an open transaction, and does not roll back when it is closed.
This is not an error, because some libraries open such a session in a flush listener.
"""

import logging
from typing import Final
from weakref import WeakKeyDictionary, WeakSet, ref

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from .branch_session import BranchSession
from .session_block import SessionBlock

_log = logging.getLogger(__name__)

_blocks: Final[WeakKeyDictionary[Connection, ref[SessionBlock]]] = WeakKeyDictionary()
"""The values are weak too, because a block can refer to its connection through an exception's traceback."""
_reported: Final[WeakSet[type[Session]]] = WeakSet()


def watch_for_second_sessions(connection: Connection, block: SessionBlock) -> None:
    """Applies for the rest of the connection's life."""
    _blocks[connection] = ref(block)


@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, _transaction: SessionTransaction, connection: Connection) -> None:
    if not isinstance(session, BranchSession) and connection in _blocks and (block := _blocks[connection]()):

        def committed(_session: Session) -> None:
            block.second_session_committed |= connection.in_transaction() and not session.in_nested_transaction()

        event.listen(session, "after_commit", committed)
        if type(session) not in _reported:
            _reported.add(type(session))
            _log.warning(
                "a second session is using the connection of a branch.session() block. Its commit() does not protect "
                "its work from a rollback of the block, and its flushed changes may be saved without a commit(). "
                "Pass your sessionmaker to branch.session() instead. This warning is logged only once",
                stack_info=True,
            )
