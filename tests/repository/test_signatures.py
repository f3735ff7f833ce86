"""Tools such as dependency injectors and documentation generators call `inspect.signature`, which reads annotations."""

import importlib
import inspect
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from decimal import Decimal

MODULES = [
    "outlast",
    "outlast.coordinator.client",
    "outlast.participants.mariadb",
    "outlast.participants.postgres",
    "outlast.participants.sqlite",
    "outlast.testing",
]


def unreadable(value):
    """The functions of a class, or the function itself, whose annotations name something that does not exist."""
    functions = [each for _, each in inspect.getmembers_static(value)] if inspect.isclass(value) else [value]
    for function in filter(inspect.isfunction, functions):
        try:
            inspect.signature(function)
        except NameError, AttributeError:
            yield function.__qualname__


@pytest.mark.parametrize("name", MODULES)
def test_public_signatures_can_be_inspected(name):
    module = importlib.import_module(name)
    assert [found for each in module.__all__ for found in unreadable(getattr(module, each))] == []


def test_checker_catches_an_unquoted_name_that_only_type_checkers_import():
    class Account:
        def pay(self, amount: Decimal):
            return amount

    assert list(unreadable(Account)) == [Account.pay.__qualname__]
