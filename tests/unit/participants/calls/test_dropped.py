"""The watch for dropped coroutines recognizes garbage collections, and does not disturb the application."""

import gc
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from outlast.participants.calls.dropped import is_collected, on_dropped_coroutine

SIGNAL_DURING_COLLECTION = """
import functools, gc, signal, _thread
from outlast.participants.calls.dropped import on_dropped_coroutine

class TimeLimit(Exception): ...

def expire(*_):
    raise TimeLimit

class Garbage:
    # A built-in finalizer leaves the signal pending until the next Python function runs.
    __del__ = staticmethod(functools.partial(_thread.interrupt_main, signal.SIGALRM))

signal.signal(signal.SIGALRM, expire)
on_dropped_coroutine(lambda coroutine: False)
{more}
try:
    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    gc.collect()
    print("lost")
except TimeLimit:
    print("raised")
"""


def outcome(more=""):
    program = SIGNAL_DURING_COLLECTION.format(more=more)
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.strip()


def test_the_exception_of_a_signal_handler_survives_a_collection():
    assert outcome() == "raised"


def test_a_callback_written_in_python_would_lose_that_exception():
    assert outcome("gc.callbacks.append(lambda phase, details: None)") == "lost"


def ignore(_coroutine):
    return False


def test_only_the_collecting_thread_is_in_a_collection():
    on_dropped_coroutine(ignore)
    seen = []

    class Garbage:
        def __del__(self):
            seen.extend([is_collected(), other.submit(is_collected).result()])

    with ThreadPoolExecutor(1) as other:
        other.submit(gc.collect).result()
        garbage = Garbage()
        garbage.cycle = garbage
        del garbage
        gc.collect()
    assert [*seen, is_collected()] == [True, False, False]


DROPS_COROUTINES = """
import sys
from outlast.participants.calls.dropped import on_dropped_coroutine

async def send(): ...

if sys.argv[1] == "watched":
    on_dropped_coroutine(lambda coroutine: False)
    on_dropped_coroutine(lambda coroutine: False)
send()
send()
"""


def test_pythons_warning_about_an_unrelated_coroutine_is_unchanged(tmp_path):
    (program := tmp_path / "program.py").write_text(DROPS_COROUTINES)
    plain, watched = (
        subprocess.run([sys.executable, program, mode], capture_output=True, text=True, check=True).stderr
        for mode in ("plain", "watched")
    )
    assert plain.count("coroutine 'send' was never awaited") == 2
    assert watched == plain
