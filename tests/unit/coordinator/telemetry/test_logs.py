"""Configuring logging through environment variables."""

import json
import subprocess
import sys

import pytest

PROGRAM = """
import logging
from outlast.coordinator.telemetry.logs import set_up_log

set_up_log({"node": "n1", "participant": None}, force=True)
logging.getLogger("outlast.shop").warning("branch %s of %s waits", "stock", "my-shop-2-17")
try:
    {}["a key"]
except KeyError:
    logging.getLogger("outlast.shop").exception("2026-12-24: utf-8 of host-1.example", stack_info=True)
"""


def logged(**environment):
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout == ""
    return done.stderr


def test_json_logs_have_the_fields_that_collectors_expect():
    waits, failed = map(json.loads, logged(OUTLAST_LOG="json").splitlines())
    assert waits.pop("time").endswith("+00:00")
    assert waits == {
        "severity": "WARNING",
        "logger": "outlast.shop",
        "message": "branch stock of my-shop-2-17 waits",
        "node": "n1",
        "gid": "my-shop-2-17",
    }
    assert "gid" not in failed
    assert failed["exception"].startswith("Traceback")
    assert failed["exception"].endswith("KeyError: 'a key'")
    assert failed["stack"].startswith("Stack (most recent call last)")


def test_messages_below_the_log_level_are_omitted():
    assert "waits" in logged()
    assert "waits" not in logged(OUTLAST_LOG_LEVEL="Error")


@pytest.mark.parametrize(("variable", "value"), [("OUTLAST_LOG_LEVEL", "loud"), ("OUTLAST_LOG", "xml")])
def test_an_invalid_value_is_reported_and_the_default_is_used(variable, value):
    said = logged(**{variable: value})
    assert f"{variable} is '{value}', which is not one of" in said
    assert "waits" in said


def json_lines(program):
    start = "from outlast.coordinator.telemetry.logs import set_up_log\n"
    command = [sys.executable, "-c", start + program]
    done = subprocess.run(command, env={"OUTLAST_LOG": '"json"\r'}, capture_output=True, text=True, check=False)
    return [[json.loads(line) for line in stream.splitlines()] for stream in (done.stdout, done.stderr)]


def test_status_lines_warnings_and_crashes_are_json_too():
    out, err = json_lines("""
import threading, warnings
from outlast.coordinator.telemetry.printing import say
set_up_log({})
say("listening on 100%")
warnings.warn("old")
thread = threading.Thread(target=lambda: 1 / 0)
thread.start()
thread.join()
type("Leaky", (), {"__del__": lambda self: [][0]})()
raise KeyError
""")
    assert [line["message"] for line in out] == ["listening on 100%"]
    assert [line["severity"] for line in err] == ["WARNING", "ERROR", "ERROR", "CRITICAL"]
    assert err[-1]["exception"].endswith("KeyError")


@pytest.mark.parametrize(
    "arguments", ['{"participant": "shop-0-1"}', '{"node": "n1"}, cluster="shop", names=["shop-0-1"]']
)
def test_a_name_is_not_mistaken_for_a_gid(arguments):
    _, err = json_lines(f"""
import logging
set_up_log({arguments})
names = "ip-10-0-1-17, shop-0-1, http://shop-1-2/, shop-1-2:7001, shop-2026-01"
logging.warning(names)
logging.warning(names + " in shop-2-17.")
""")
    assert [line.get("gid") for line in err] == [None, "shop-2-17"]
