"""The log lines about tables that a participant has created."""

import logging

from outlast.participants.lost_tables import report_created


def test_new_tables_share_one_line_and_a_dropped_table_keeps_its_alarm(caplog):
    with caplog.at_level(logging.INFO):
        report_created(["outlast_step", "outlast_outbox", "outlast_delivery"], ["account", "outlast_sagas"])
    alarm, created = caplog.messages
    assert alarm.startswith("ALARM: table outlast_step was dropped")
    assert created.startswith("created tables outlast_outbox, outlast_delivery, which is expected")
