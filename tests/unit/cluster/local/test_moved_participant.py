"""Tests the warning that is printed when a registration changes a participant's URL."""

import pytest

from outlast.cluster.local.moved_participant import tell_of_move
from tests.support.names import closed
from tests.support.participants import ScriptedParticipant


async def test_a_changed_registration_reports_the_previous_url(
    scripted: ScriptedParticipant, capsys: pytest.CaptureFixture[str]
) -> None:
    await tell_of_move("stock", None)
    assert capsys.readouterr().err == ""
    await tell_of_move("stock", scripted.url)
    assert (
        f"stock was previously registered at {scripted.url}, where a server still responds" in capsys.readouterr().err
    )
    assert [heard.path for heard in scripted.heard] == ["/healthz"]
    before_tls_was_removed = scripted.url.replace("http:", "https:")
    await tell_of_move("stock", before_tls_was_removed)
    assert capsys.readouterr().err == f"stock was previously registered at {before_tls_was_removed}\n"
    with closed("127.0.0.1") as port:
        await tell_of_move("stock", f"http://127.0.0.1:{port}")
    assert capsys.readouterr().err == f"stock was previously registered at http://127.0.0.1:{port}\n"
