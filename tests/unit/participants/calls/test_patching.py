"""Outlast's wrappers and those of a tracer can be added in either order, and the tracer can remove its own."""

import pytest
import wrapt

from outlast.participants.calls.patching import wrap_method


@pytest.mark.parametrize("order", [("tracer", "outlast"), ("outlast", "tracer"), ("outlast", "tracer", "outlast")])
def test_a_tracer_can_remove_its_wrapper(order):
    class Pool:
        def submit(self, job):
            return [job]

    def traced(submit, _pool, arguments, _options):
        return ["tracer", *submit(*arguments)]

    for name in order:
        if name == "tracer":
            wrapt.wrap_function_wrapper(Pool, "submit", traced)
        else:
            wrap_method(Pool, "submit", lambda submit: lambda pool, job: ["outlast", *submit(pool, job)])
    ours = ["outlast"] * order.count("outlast")
    assert Pool().submit("job") == ["tracer", *ours, "job"]

    assert isinstance(Pool.submit, wrapt.BoundFunctionWrapper)  # OpenTelemetry removes nothing else
    Pool.submit = Pool.submit.__wrapped__
    assert Pool().submit("job") == [*ours, "job"]
