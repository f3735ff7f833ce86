"""Runs the examples of the manual's page about events, exactly as written."""

from pathlib import Path

import apsw
import pytest

from tests.support.reader import ROOT, STEP, Reader
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


def test_the_subscriber_receives_the_order_event(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        _, _, rest = (ROOT / "docs" / "EVENTS.md").read_text().partition("## Try it")
        part, _, _ = rest.partition("\n## ")
        listed = 0
        for name, block, said in STEP.findall(part):
            if said:
                reader.wait_for(said)
            elif name:
                (reader.folder / name).write_text(block)
            else:
                for command in block.replace("\\\n", "").splitlines():
                    if command == "outlast tx list":
                        wait_until(lambda: "order.placed done" in reader.run("outlast tx list"), "the event is listed")
                        listed += 1
                    reader.run(command)
        assert listed == 1
        assert "in `stock.db` from 10 to 9" in " ".join(part.split())
        assert apsw.Connection(str(reader.folder / "stock.db")).execute("SELECT available FROM stock").get == 9
        assert all(process.returncode == 0 for process in reader.background)
