"""Checks that the manual lists exactly the error codes, refusal reasons and doctor findings that the code has."""

import ast
import json
import re

import pytest

from outlast.cluster.doctor.refusals import SAGA_REMEDIES, TWO_PHASE_REMEDIES
from outlast.coordinator.protocol.causes import Cause
from tests import ROOT

DOCS = ROOT / "docs"
CODE = re.compile(r"([a-z]+(?:_[a-z]+)*)(?=:|$)")
"""How a reason begins; `LOCKED: who holds it` has its code before the colon."""

RAISERS = ("Refuse", "fail")
"""The functions whose first argument begins with the code of a refusal."""


def documented(heading, page="ERRORS.md"):
    """The codes of the first table below a heading."""
    text = (DOCS / page).read_text().partition(f"## {heading}\n")[2]
    table = re.search(r"(?:^\|.*\n)+", text, re.MULTILINE)[0]
    names = [cell for row in table.splitlines() for cell in re.findall(r"`([a-z_]+)`", row.split("|")[1])]
    assert len(names) == len(set(names))
    return set(names)


def texts(expression, names):
    """The texts in an expression, as far as they are constant, and those that its names stand for."""
    match expression:
        case ast.Constant(value=str(text)) | ast.JoinedStr(values=[ast.Constant(value=str(text)), *_]):
            yield text
        case ast.JoinedStr(values=[ast.FormattedValue(value=ast.Name(id=name)), *_]) if name.isupper():
            yield from names.get(name, ())
        case ast.JoinedStr():
            return
        case ast.IfExp(body=one, orelse=other):
            yield from [*texts(one, names), *texts(other, names)]
        case ast.Name(id=name) | ast.Attribute(attr=name):
            yield from names.get(name, ())
        case _:
            for part in ast.iter_child_nodes(expression):
                yield from texts(part, names)


def assigned(tree):
    """The texts that each name of a module may stand for."""
    found = {}
    for node in ast.walk(tree):
        if not isinstance(node, ast.Assign | ast.AnnAssign) or node.value is None:
            continue
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            for each in target.elts if isinstance(target, ast.Tuple) else [target]:
                name = getattr(each, "id", getattr(each, "attr", None))
                found.setdefault(name, set()).update(set(texts(node.value, found)))
    return found


def trees(package, *, without=None):
    """The modules of a package, but for those that have this word in their path."""
    paths = (ROOT / package).rglob("*.py")
    return [ast.parse(path.read_text()) for path in paths if not without or without not in str(path.relative_to(ROOT))]


def said(modules, wanted):
    """The codes in what `wanted` picks of each call, by its function's name and its arguments."""
    shared = {name: found for tree in modules for name, found in assigned(tree).items() if name and name.isupper()}
    codes = set()
    for tree in modules:
        names = shared | assigned(tree)
        for call in ast.walk(tree):
            if isinstance(call, ast.Call):
                function = getattr(call.func, "id", getattr(call.func, "attr", ""))
                for argument in wanted(function, call):
                    codes |= {found[1] for text in texts(argument, names) if (found := CODE.match(text))}
    return codes


def keyword(call, name):
    return [each.value for each in call.keywords if each.arg == name]


def refusals(modules):
    """What `Refuse` is raised with, and `reason=` given; and any text that begins like `unfit_branch: ...`."""
    raised = said(modules, lambda name, call: keyword(call, "reason") + (call.args[:1] if name in RAISERS else []))
    constants = [node.value for tree in modules for node in ast.walk(tree) if isinstance(node, ast.Constant)]
    return raised | {found[1] for each in constants if (found := re.match(r"([a-z]+(?:_[a-z]+)+): ", str(each)))}


def findings(modules):
    """What `Finding` is made with, and the helpers that take its code after its severity."""
    return said(modules, lambda _, call: keyword(call, "code") + after_severity(call.args))


def after_severity(arguments):
    severities = (place for place, each in enumerate(arguments) if ast.unparse(each).startswith("Severity."))
    return [each for place in severities for each in arguments[place + 1 : place + 2]]


def test_the_codes_of_a_node():
    from outlast.coordinator import errors

    modules = trees("coordinator", without="client") + trees("cluster/replication")
    given = said(modules, lambda _, call: keyword(call, "code"))
    own = {kind.code for kind in vars(errors).values() if isinstance(kind, type) and hasattr(kind, "code")}
    by_status = {"not_found", "method_not_allowed"}  # where the HTTP server says no
    # `too_many` is always replaced by a more exact code.
    codes = (given | own | by_status) - {"too_many"}
    assert documented("Node error codes") == codes
    described = json.loads((DOCS / "openapi.json").read_text())["components"]["schemas"]["Problem"]
    assert set(described["properties"]["code"]["enum"]) == codes


def test_the_codes_of_a_participant_s_server():
    modules = trees("participants", without="shop")
    given = said(modules, lambda name, call: call.args[1:2] if name == "Problem" else [])
    schemas = json.loads((DOCS / "openapi-participant.json").read_text())["components"]["schemas"]
    kinds = [each["properties"]["code"] for each in schemas.values() if "code" in each.get("properties", {})]
    described = {code for kind in kinds for code in kind["enum"]}
    assert given <= described
    assert documented("Participant error codes") == described


def test_the_reasons_of_refusals():
    # Participants import some reasons as constants from the modules that they share with the nodes.
    shared = [ast.parse((ROOT / "coordinator" / name).read_text()) for name in ("wire.py", "protocol/causes.py")]
    constants = [node for module in shared for node in module.body if isinstance(node, ast.AnnAssign)]
    assert documented("Refusal reasons") == refusals(trees("participants", without="shop") + constants)


def test_the_codes_of_the_doctor():
    from_tables = {*Cause, *SAGA_REMEDIES, *TWO_PHASE_REMEDIES}
    assert documented("What the doctor finds", "TROUBLESHOOTING.md") == findings(trees("cluster/doctor")) | from_tables


def test_the_causes_of_database_failures():
    assert documented("Database failures") == set(Cause)


@pytest.mark.parametrize(
    ("code", "found"),
    [
        ("raise Refuse('too_odd')", {"too_odd"}),
        ("raise Refuse(f'too_odd: {what}', retryable=True)", {"too_odd"}),
        ("ODD = 'too_odd'\nraise Refuse(ODD)", {"too_odd"}),
        ("_REASONS = {7: ('too_odd', True)}\nreason, retryable = _REASONS[code]\nRefuse(reason)", {"too_odd"}),
        ("Refused(gid=gid, reason=branch.reason or 'too_odd')", {"too_odd"}),
        ("def unfit():\n    return f'too_odd: {name}'", {"too_odd"}),
        ("print('nothing of the kind')", set()),
    ],
)
def test_a_refusal_is_found_however_it_is_written(code, found):
    assert refusals([ast.parse(code)]) == found


def test_a_finding_is_found_however_it_is_written():
    code = "Finding(severity=bad, code='odd' if old else 'too_odd')\nfinding(Severity.WARNING, 'very_odd', what, todo)"
    code += "\nfinding(where, Severity.CRITICAL, 'oddest', what, todo)"
    assert findings([ast.parse(code)]) == {"odd", "too_odd", "very_odd", "oddest"}
