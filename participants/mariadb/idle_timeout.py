"""Makes the server roll back unprepared work if the participant freezes, or if its machine fails.

Otherwise, the work would keep its row locks until the server noticed that the connection is dead, which can take hours.
"""

import math

from ..prepared.settings import PreparedSettings
from .session import Session


def idle_timeout(session: Session, settings: PreparedSettings) -> str:
    """The statement that sets the timeout. A running participant ends any operation before the timeout expires."""
    return f"SET SESSION {session.flavor.idle_timeout} = {math.ceil(settings.work_within_s) + 1}"


def no_idle_timeout(session: Session) -> str:
    """The statement that removes the timeout, before the connection holds a prepared branch or returns to the pool."""
    return f"SET SESSION {session.flavor.idle_timeout} = {session.flavor.no_idle_timeout}"
