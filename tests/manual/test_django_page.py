"""A reader of docs/DJANGO.md gets from `startproject` to passing tests, and the page matches the example project."""

import re
import shlex

import pytest

from outlast.cluster.cli import main
from outlast.cluster.commands.project import django_files
from outlast.coordinator.config import NodeConfig
from outlast.coordinator.credentials import Credentials, participant_token_path
from outlast.participants.django import config
from tests import ROOT
from tests.support.reader import Reader

PAGE = (ROOT / "docs" / "DJANGO.md").read_text()
BLOCK = re.compile(r"(?:`([\w./]+)`:\n\n)?^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TUTORIAL = BLOCK.findall(PAGE.partition("\n## Run it\n")[0])
SETTINGS = "boxoffice/settings.py"


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_the_page_leads_from_startproject_to_tests_that_pass_in_parallel(tmp_path):
    with Reader(tmp_path) as reader:
        del reader.environment["PYTHONPATH"]
        reader.environment.pop("DJANGO_SETTINGS_MODULE", None)
        reader.environment["PYTEST_ADDOPTS"] = "--disable-plugin-autoload -p django -p xdist -n 2"
        for name, language, text in TUTORIAL:
            if language:
                with (tmp_path / name).open("a" if name == SETTINGS else "w") as file:
                    file.write(text)
            else:
                outputs = [reader.run(command) for command in text.splitlines()]
    assert re.search(r"= 6 passed in", outputs[-1]), outputs[-1]


def test_the_page_shows_the_files_of_the_example():
    files = django_files()
    shown = {name: text for name, language, text in TUTORIAL if language}
    assert files[SETTINGS].endswith(shown.pop(SETTINGS))
    assert shown == {name: files[name] for name in shown}


def test_the_production_settings_use_the_credentials_that_the_command_creates(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["certs", "tls", "--roles", "--cluster", "shop", "--node", "n1=host1"]) == 0
    (command,) = [text for _, _, text in BLOCK.findall(PAGE) if text.startswith("outlast certs")]
    assert main(shlex.split(command.replace("\\\n", ""))[1:]) == 0
    (code,) = [text for _, _, text in BLOCK.findall(PAGE) if "def service_options" in text]
    names = {}
    exec(code.replace("/etc/boxoffice", str(tmp_path / "tls")), names)

    callers = Credentials(NodeConfig.load(tmp_path / "tls" / "node.toml", "n1")).callers
    assert callers.by_name["web"].participants == {"seats", "billing"}
    for path, options in names["OUTLAST"]["SERVICES"].items():
        name = path.rpartition(".")[2]
        assert callers.by_name[name].participants == {name}
        assert options["PARTICIPANT_TOKEN"] == participant_token_path(tmp_path / "tls", name).read_text().strip()
        assert options["CERTIFICATE"].is_file()
        assert options["KEY"].is_file()


def test_the_page_lists_every_key_of_the_setting():
    rows = re.findall(r"^\| (`[A-Z_`, ]+`) \|", PAGE, re.MULTILINE)
    assert set(re.findall(r"\w+", " ".join(rows))) == {*config._OF_PROJECT, *config._OF_SERVICE}


def test_each_project_gets_its_own_secret_key_and_overwrites_nothing(tmp_path, capsys):
    assert django_files()[SETTINGS] != django_files()[SETTINGS]
    (tmp_path / "seats").mkdir()
    assert main(["init", "--django", str(tmp_path)]) == 1
    assert "already contains seats; nothing was written" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["seats"]
