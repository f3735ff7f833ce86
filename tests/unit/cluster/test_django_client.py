"""The Django app's client waits until a two-phase commit is visible, unless the caller chooses otherwise."""

from types import SimpleNamespace

import pytest

from outlast import Saga
from outlast.cluster.django import clients


@pytest.mark.parametrize(
    ("branches", "options", "wait"),
    [([], {}, "ended"), ([], {"wait": "none"}, "none"), (Saga(), {}, None), ([], {"protocol": "saga"}, None)],
)
def test_only_a_two_phase_commit_waits_for_its_end_by_default(monkeypatch, branches, options, wait):
    recorder = SimpleNamespace(submit=lambda _branches, **given: given.get("wait"))
    monkeypatch.setattr(clients, "_current", lambda: recorder)
    assert clients.client.submit(branches, **options) == wait
