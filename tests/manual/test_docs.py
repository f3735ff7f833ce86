"""Checks the manual's commands, examples, links and settings against the code."""

import ast
import builtins
import dataclasses
import re
import shlex
import sys
import types

import apsw
import pytest

from outlast.cluster.cli import parser
from outlast.cluster.commands.project import FILES
from outlast.coordinator.config import Limits, Timing
from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Prepare, Prepared, Refused, Stamp
from outlast.participants.manager import Envelope
from outlast.participants.mariadb import MariaDbSettings
from outlast.participants.prepared import PreparedSettings
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteManager, SqliteSettings
from tests import ROOT

DOCUMENTS = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def blocks(text, language=""):
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def prose(text):
    """A page without its blocks of code."""
    return re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)


def commands():
    """Every whole `outlast` command, in blocks of code and within sentences."""
    for document in DOCUMENTS:
        text = document.read_text()
        lines = [line for block in blocks(text) for line in block.replace("\\\n", " ").splitlines()]
        inline = re.findall(r"`(outlast [^`]+)`", prose(text))
        # `outlast certs` within a sentence is a name, not a command.
        whole = [" ".join(each.split()) for each in inline if len(each.split()) > 2]
        for line in [*lines, *whole]:
            if line.startswith("outlast ") and not re.search(r"\.\.\.|\[|\||\bCOMMAND\b", line):
                yield pytest.param(line, id=f"{document.name}: {line[:60]}")


@pytest.mark.parametrize("line", list(commands()))
def test_documented_commands_parse(line):
    words = shlex.split(line, comments=True)
    arguments = parser().parse_args(words[1 : words.index("&") if words[-1] == "&" else None])
    assert arguments.run


def test_the_documents_hold_commands():
    assert len(list(commands())) > 20


PARTICIPANTS, PARTICIPANT_API = ((ROOT / "docs" / f"PARTICIPANT{end}.md").read_text() for end in ("S", "_API"))


def example(word, page=PARTICIPANTS):
    """The one example of a page that holds this word."""
    (code,) = [block for block in blocks(page, "python") if word in block]
    return code


async def test_the_operations_that_every_page_names_are_served(tmp_path, monkeypatch):
    """`mypackage/stock.py` and `stock.sql`, by the program that is shown; only the port is not listened on."""
    served = []
    monkeypatch.setattr("outlast.participants.server.run", lambda manager, **kwargs: served.append((manager, kwargs)))
    monkeypatch.setitem(sys.modules, "mypackage", types.ModuleType("mypackage"))
    monkeypatch.setitem(sys.modules, "mypackage.stock", types.SimpleNamespace(**run_module(example("@operations"))))
    monkeypatch.chdir(tmp_path)
    (schema,) = blocks(PARTICIPANTS, "sql")
    (tmp_path / "stock.sql").write_text(schema)
    exec(compile(example("run(manager"), "serve.py", "exec"), {"__name__": "serve"})
    ((manager, settings),) = served
    assert settings["settings"].coordinators, "else nobody is asked about branches in doubt"
    await manager.open()
    payload = b'{"op":"reserve","sku":"tea","quantity":1}'
    messages = [
        Prepare(gid="shop-1-1", branch="b", payload=payload),
        Commit(gid="shop-1-1", branch="b"),
        Prepare(gid="shop-1-2", branch="b", payload=payload.replace(b"1", b"10000")),
    ]
    answers = [(await manager.handle([Envelope(each, Stamp(epoch=1))]))[0] for each in messages]
    assert answers[0] == Prepared(gid="shop-1-1", branch="b", result=b'{"available":999}')
    assert answers[2] == Refused(gid="shop-1-2", branch="b", reason="out_of_stock")
    await manager.close()


async def test_the_three_functions_make_a_reservation(tmp_path):
    (schema,) = blocks(PARTICIPANTS, "sql")
    manager = SqliteManager(tmp_path / "stock.db", run_module(example("@hold.confirm"))["goods"], first_schema=schema)
    await manager.open()
    other = apsw.Connection(str(tmp_path / "stock.db"))
    for end, gid, held in ((Commit, "shop-1-1", 990), (Abort, "shop-1-2", 980)):
        hold = Prepare(gid=gid, branch="b", payload=b'{"op":"hold","sku":"tea","quantity":10}')
        (vote,) = await manager.handle([Envelope(hold, Stamp(epoch=1))])
        assert isinstance(vote, Prepared)
        assert other.execute("SELECT available FROM stock").get == held
        assert await manager.handle([Envelope(end(gid=gid, branch="b"), Stamp(epoch=1))]) == [
            Acked(gid=gid, branch="b")
        ]
        assert other.execute("SELECT available FROM stock").get == 990
    other.close()
    await manager.close()


async def test_the_three_methods_make_a_participant(tmp_path):
    manager = run_module(example("class Reports", PARTICIPANT_API))["Reports"](tmp_path)
    await manager.open()
    for message in [
        Prepare(gid="shop-1-1", branch="b", payload=b'{"text":"all is well"}'),
        Commit(gid="shop-1-1", branch="b"),
        Prepare(gid="shop-1-2", branch="b", payload=b'{"text":"forget it"}'),
        Abort(gid="shop-1-2", branch="b"),
    ]:
        (answer,) = await manager.handle([Envelope(message, Stamp(epoch=1))])
        assert isinstance(answer, Prepared | Acked)
    await manager.close()
    assert {file.name: file.read_text() for file in tmp_path.glob("shop-*")} == {"shop-1-1.b.txt": "all is well"}


def run_module(code):
    module = {"__name__": "mypackage.stock"}
    exec(compile(code, "mypackage/stock.py", "exec"), module)
    return module


GIVEN = {"client", "Session", "Order", "mariadb_pool", "BASE_DIR"}
"""Names that an example may take from the text around it."""


THEIRS = {
    "mypackage.stock",
    "deliveries",
    "orders",
    "orders_sync",
    "shop.models",
    "serve",
    "shop",
    "wallet",
    *("billing.models", "billing.services", "seats.models", "seats.services", "seats.views"),
}
"""Modules that the reader is shown how to write."""


def unknown_names(code):
    """What a piece of code uses, and neither imports nor makes."""
    tree = ast.parse(code)
    used, made = set(), set(dir(builtins)) | GIVEN
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name, ctx=ast.Load()):
                used.add(name)
            case ast.Name(id=name) | ast.arg(arg=name) | ast.ExceptHandler(name=name):
                made.add(name)
            case ast.MatchAs(name=name):
                made.add(name)
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                made.add(name)
            case ast.alias(name=name, asname=other):
                made.add(other or name.partition(".")[0])
    return used - made


def examples():
    """Two pages extend a file that `outlast init` writes, and one shows an excerpt of the payment adapter."""
    adapter = (ROOT / "docs/examples/payments/charging.py").read_text()
    for document in DOCUMENTS:
        before = FILES["shop.py"] if document.name in ("QUICKSTART.md", "MIGRATION.md") else ""
        for number, block in enumerate(blocks(document.read_text(), "python"), start=1):
            code = adapter if block in adapter else before + block
            yield pytest.param(code, id=f"{document.name} {number}")


@pytest.mark.parametrize("code", list(examples()))
def test_examples_have_no_undefined_names(code):
    """They parse, nothing is used that is not imported or made, and what is imported is there."""
    compile(code, "example", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    assert unknown_names(code) == set()
    imports = [
        node
        for node in ast.walk(ast.parse(code))
        if isinstance(node, ast.Import) or (isinstance(node, ast.ImportFrom) and node.module not in THEIRS)
    ]
    exec(compile(ast.Module(imports, []), "example", "exec"), {})


def test_an_example_that_lacks_an_import_is_noticed():
    assert unknown_names("operations = Operations()\nasync with client: print(operations)") == {"Operations"}


NODES, RAFT, PARTICIPANT, FOREIGN = {7001, 7002, 7003}, {7101, 7102, 7103}, {7201}, {7301, 8000}
"""One port for each thing, everywhere: what one page starts, the next one finds."""


def anchors(text):
    """The headings of a page, as links name them."""
    headings = re.findall(r"^#+ (.+)$", prose(text), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def markdown_files():
    """Every Markdown file of the project, wherever it is."""
    directories = ("docs", "cluster", "coordinator", "participants", "tests")
    return [*ROOT.glob("*.md"), *(path for name in directories for path in (ROOT / name).rglob("*.md"))]


def links():
    for document in markdown_files():
        for target in re.findall(r"\]\((?!https?:)([^)\s]+)\)", prose(document.read_text())):
            yield document, target


def leads_somewhere(document, target):
    name, _, anchor = target.partition("#")
    page = document.parent / name if name else document
    return page.exists() and (not anchor or anchor in anchors(page.read_text()))


def test_links_resolve():
    assert [(document.name, target) for document, target in links() if not leads_somewhere(document, target)] == []


def test_a_broken_link_is_caught():
    readme = ROOT / "README.md"
    assert leads_somewhere(readme, "docs/API.md#errors")
    assert not leads_somewhere(readme, "docs/API.md#no-such-heading")
    assert not leads_somewhere(readme, "docs/NONE.md")


def test_pages_that_messages_name_are_there():
    found = {(page, path.name) for path, text in places() for page in re.findall(r"\bdocs/([\w/-]+\.\w+)", text)}
    shown = {
        (f"{page}.md", path.name) for path, text in places() for page in re.findall(r"outlast help ([A-Z_]+)\b", text)
    }
    shown = {each for each in shown if each[0] != "PAGE.md"}  # it stands for any page
    assert min(len(found), len(shown)) > 10
    assert [each for each in found | shown if not (ROOT / "docs" / each[0]).exists()] == []


def pages_as_files(source):
    """Strings, but no docstrings, that name a page by its place in the repository."""
    tree = ast.parse(source)
    docstrings = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    texts = [node for node in ast.walk(tree) if isinstance(node, ast.Constant) and id(node) not in docstrings]
    return [node.value for node in texts if isinstance(node.value, str) and re.search(r"\bdocs/\w+\.md", node.value)]


def test_messages_name_pages_that_every_user_has():
    """Who has only the installed package reads them with `outlast help`."""
    assert pages_as_files('"""See docs/API.md."""\nprint(f"{1}: see docs/API.md")') == [": see docs/API.md"]
    assert [
        (path.name, found) for path, text in places() if path.suffix == ".py" for found in pages_as_files(text)
    ] == []


FOLDERS = [path for name in ("coordinator", "participants", "cluster") for path in (ROOT / name).rglob("__init__.py")]


def unlisted(text, folder):
    """The modules and packages of a folder that the text of its `__init__.py` does not name."""
    listed = set(re.findall(r"\w+", re.sub(r"^from .*$", "", text, flags=re.MULTILINE)))
    found = {path.stem for path in folder.glob("*.py")} | {path.parent.name for path in folder.glob("*/__init__.py")}
    return sorted(found - listed - {"__init__", "__main__"})


@pytest.mark.parametrize("path", FOLDERS, ids=lambda path: str(path.parent.relative_to(ROOT)))
def test_every_folder_lists_its_files(path):
    assert unlisted(path.read_text(), path.parent) == []


def test_a_file_that_is_not_listed_is_noticed():
    found = unlisted('"""Only `base`."""\n\nfrom outlast.x import saga\n', ROOT / "coordinator" / "protocol")
    assert "base" not in found
    assert "saga" in found, "an import says nothing about a file"


def empty_words(source):
    """Docstrings, also of attributes, that begin without a subject, or only lead elsewhere."""
    nodes = (node.value for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Expr))
    texts = (node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
    return [text for text in texts if re.match(r"\s*(Of|See)\b", text)]


@pytest.mark.parametrize("folder", ["coordinator", "participants", "cluster"])
def test_docstrings_say_what_a_thing_does(folder):
    files = sorted((ROOT / folder).rglob("*.py"))
    assert {str(path): found for path in files if (found := empty_words(path.read_text()))} == {}


def test_a_docstring_that_says_nothing_is_noticed():
    bad = (
        'class A:\n    """See `B`."""\n    size = 0\n    """Of the file."""\n    def c(self):\n        """Offers it."""'
    )
    assert empty_words(bad) == ["See `B`.", "Of the file."]


def test_every_page_is_in_the_readme():
    listed = set(re.findall(r"\]\((docs/[\w/]+\.md)\)", (ROOT / "README.md").read_text()))
    pages = [page for page in (ROOT / "docs").rglob("*.md") if not page.is_relative_to(ROOT / "docs" / "examples")]
    assert listed == {str(page.relative_to(ROOT)) for page in pages}


def test_every_page_is_in_the_index():
    docs = ROOT / "docs"
    listed = set(re.findall(r"\]\(([\w/]+\.md)\)", (docs / "README.md").read_text()))
    pages = {str(page.relative_to(docs)) for page in docs.rglob("*.md")}
    assert pages - listed == {"README.md"}


def places():
    """Every text that shows a URL on this machine: documents, help, messages, and the modules' own."""
    sources = [
        path for package in ("cluster", "coordinator", "participants") for path in (ROOT / package).rglob("*.py")
    ]
    for path in [*DOCUMENTS, *(ROOT / "docs").glob("*.json"), *(ROOT / "docs").rglob("*.py"), *sources]:
        yield path, path.read_text()


def test_example_urls_are_consistent():
    found = set()
    for path, text in places():
        ports = {int(port) for port in re.findall(r"(?:127\.0\.0\.1|localhost|\[::1\]):(\d+)", text)}
        assert ports <= NODES | RAFT | PARTICIPANT | FOREIGN, path
        asked = {int(port) for port in re.findall(r"--(?:url|register|coordinator) https?://[^:/\s]+:(\d+)", text)}
        assert asked <= NODES, path
        bases = {int(port) for port in re.findall(r"outlast up[^\n`]*--port (\d+)", text)}
        assert bases <= {min(NODES)}, path
        found |= ports | asked | bases
    assert found >= NODES | PARTICIPANT


UNITS = {"": 1, " KiB": 1 << 10, " MiB": 1 << 20, " GiB": 1 << 30}


def documented(document, heading):
    """Settings and their defaults, by the tables below a heading; None for `-`."""
    (section,) = re.findall(rf"^[^\n]*{re.escape(heading)}.*?(?=^#|\Z)", document, re.MULTILINE | re.DOTALL)
    found = {}
    for cell, defaults in re.findall(r"^\| (`\w+`(?:, `\w+`)*) \| ([^|]+) \|", section, re.MULTILINE):
        names = re.findall(r"\w+", cell)
        figures = re.findall(r"(\d[\d,]*(?:\.\d+)?)((?: [KMG]iB)?)(?:, |$)", defaults)
        values = [float(digits.replace(",", "")) * UNITS[unit] for digits, unit in figures]
        if defaults in ("true", "false"):
            values = [defaults == "true"]
        for name, value in zip(names, [None] * len(names) if defaults == "-" else values, strict=True):
            assert name not in found
            found[name] = value
    return found


def defaults_of(kind):
    """None where they are no numbers."""
    defaults = {field.name: field.default for field in dataclasses.fields(kind)}
    return {name: value if isinstance(value, int | float) else None for name, value in defaults.items()}


@pytest.mark.parametrize(
    ("kind", "heading"),
    [
        (Limits, "## `[limits]`"),
        (Timing, "## `[timing]`"),
        (ServerSettings, "## Participant server"),
        (SqliteSettings, "## Participants on SQLite"),
        (MariaDbSettings, "## Participants on PostgreSQL and MariaDB"),
    ],
)
def test_every_setting_is_documented_with_its_default(kind, heading):
    """`MariaDbSettings` has all of `PreparedSettings`, which stand before its own."""
    text = (ROOT / "docs" / "CONFIGURATION.md").read_text()
    assert documented(text, heading) == defaults_of(kind)


@pytest.mark.parametrize(
    ("document", "settings", "most"),
    [
        ("MARIADB.md", MariaDbSettings(), MariaDbSettings().connections),
        (
            "POSTGRESQL.md",
            PreparedSettings(),
            PreparedSettings().work_connections + PreparedSettings().finish_connections,
        ),
    ],
)
def test_connections_are_counted_as_the_code_counts_them(document, settings, most):
    (line,) = re.findall(r"^\| `max_connections` \| .*$", (ROOT / "docs" / document).read_text(), re.MULTILINE)
    assert str(most) in re.findall(r"\d+", line), most
    for name, figure in re.findall(r"`(\w+_connections)` \((\d+)\)", line):
        assert getattr(settings, name) == int(figure), name
