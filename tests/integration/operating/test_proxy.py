"""Tests the manual's nginx configurations with real nginx and a real browser."""

import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from outlast.coordinator.client import Client
from tests import ROOT
from tests.support.browser import SITE, Tab
from tests.support.certificates import TOKEN, Pki
from tests.support.nodes import configs, free_ports, running
from tests.support.participants import ScriptedParticipant, on, saying
from tests.support.programs import required
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.tools

APPROVAL = [{"branch": "approval", "participant": "desk"}]
PROOF = "5a" * 32
ANSWER = f"/approve/v1/transactions/test-1-0/branches/approval/complete?until=1&proof={PROOF}"


@contextmanager
def nginx(folder: Path, settings: str) -> Iterator[None]:
    """Runs nginx in the foreground with these settings in its `http` block, and with all its files in `folder`."""
    program = shutil.which("/usr/sbin/nginx") or required("nginx", package="nginx")
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}\n"
        f"http {{ access_log off; {temporary}\n{settings}\n}}"
    )
    with subprocess.Popen([program, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            wait_until(lambda: (folder / "nginx.pid").exists() or process.poll() is not None, "nginx listens")
            assert process.poll() is None, "nginx rejected the configuration"
            yield
        finally:
            process.terminate()


def localized(settings: str, replacements: dict[str, object]) -> str:
    for old, new in replacements.items():
        assert old in settings
        settings = settings.replace(old, str(new))
    return settings


def approval_settings(pki: Pki, port: int, nodes: list[str]) -> str:
    """The shipped nginx.conf, for the nodes at these three addresses."""
    site = pki.participant("site", SITE, "127.0.0.1")
    return localized(
        (ROOT / "docs/deploy/nginx.conf").read_text().replace("/var/log/nginx/", ""),
        {
            **{f"host{number}:7001": node for number, node in enumerate(nodes, 1)},
            "listen 443": f"listen 127.0.0.1:{port}",
            "/etc/nginx/shop.pem": site.certificate,
            "/etc/nginx/shop.key": site.key,
            "/etc/nginx/outlast-ca.pem": pki.ca,
        },
    )


async def post_answer(pki: Pki, port: int) -> int:
    async with (
        aiohttp.ClientSession() as session,
        session.post(f"https://127.0.0.1:{port}{ANSWER}", json={"refused": "no"}, ssl=pki.dialer()) as response,
    ):
        return response.status


async def test_nginx_exposes_only_the_approval_form(tab: Tab, scripted: ScriptedParticipant, tmp_path: Path) -> None:
    scripted.rule = on("do", saying({"state": "started"}))
    pki, (port, dead_port) = Pki(tmp_path / "tls"), free_ports(2)
    public_url = f"https://{SITE}:{port}/approve"
    config = pki.configured(configs()[0], pki.node("n1", "127.0.0.1", "outlast.example.com"))
    settings = approval_settings(pki, port, [f"127.0.0.1:{dead_port}", config.me.api, config.me.api])
    await tab.call("Security.setIgnoreCertificateErrors", ignore=True)  # the browser does not know the test's CA
    async with (
        running(replace(config, public_url=public_url)) as node,
        Client([node.url], token=TOKEN, ca=pki.ca) as client,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=pki.dialer())) as outsider,
    ):
        await client.register("desk", scripted.url)
        gid = (await client.submit(APPROVAL, protocol="saga", wait="none", timeout_s=3600)).gid
        await eventually(lambda: node.node.driver.tally(gid).steps)
        link = await client.address(gid, "approval")
        assert link.url == public_url + link.page
        with nginx(tmp_path, settings):

            async def fetched(method: str, path: str) -> tuple[int, str]:
                url = URL(f"https://127.0.0.1:{port}/approve{path}", encoded=True)
                async with outsider.request(method, url, headers={"Authorization": f"Bearer {TOKEN}"}) as response:
                    return response.status, f"{response.headers} {await response.text()}"

            for method, path in [
                *(("GET", path) for path in ("/v1/cluster", "/metrics", "/healthz", "/page/../v1/cluster")),
                ("GET", f"/v1/transactions/{gid}"),
                ("POST", link.path.partition("?")[0]),
                ("POST", link.path.replace("/complete", "/address")),
            ]:
                status, text = await fetched(method, path)
                assert (status, "Outlast-Code" in text) == (404, False), "even the token opens nothing else"
            status, text = await fetched("GET", "/")
            assert (status, config.me.api in text) == (200, False)

            await tab.go(f"{public_url}/")  # the link was cut off at the #
            await tab.sees("This link is incomplete")
            assert "Find" not in await tab.run("document.body.innerText")
            title = "Refund 50 EUR? Smith & Sons, 1+1"
            titled = f"{link.url}?title={title.replace(' ', '%20')}"
            for damaged, heading in [
                (f"{link.url}).", "approval"),
                (f"{titled}&utm_source=mail", title),
                (public_url + "/%23" + link.page[2:].replace("/", "%2F"), "approval"),
                (titled.replace("#", "%23"), title),
            ]:
                await tab.go("about:blank")
                await tab.go(damaged)
                await tab.until("document.activeElement.name === 'how'")
                assert await tab.run("document.getElementById('question-title').textContent") == heading
            await tab.run("document.querySelector('[name=how]').value = 'done'")
            await tab.click("Send the answer")
            await tab.sees("Your answer has arrived")
            assert (await client.get(gid, wait="decided")).decision == "commit"
            await tab.reload()
            await tab.sees("This request was already answered.")


async def test_nginx_logs_a_node_that_is_down_without_the_link(tmp_path: Path) -> None:
    pki, (port, dead_port) = Pki(tmp_path / "tls"), free_ports(2)
    dead = f"127.0.0.1:{dead_port}"
    with nginx(tmp_path, "error_log error.log;\n" + approval_settings(pki, port, [dead] * 3)):
        assert await post_answer(pki, port) == 502
    logged = (tmp_path / "error.log").read_text() + (tmp_path / "outlast.log").read_text()
    assert PROOF not in logged
    assert dead in logged


async def test_nginx_tries_every_node_during_and_after_an_election(tmp_path: Path) -> None:
    pki, (port,) = Pki(tmp_path / "tls"), free_ports(1)
    own, context = pki.node("n1", "outlast.example.com"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own.certificate, own.key)
    bodies = []

    async def respond(request: web.BaseRequest) -> web.Response:
        bodies.append(await request.json())
        return web.Response(status=503 if len(bodies) < 6 else 200)

    nodes = RawTestServer(respond)
    await nodes.start_server(ssl=context)
    async with nodes:
        with nginx(tmp_path, approval_settings(pki, port, [f"127.0.0.1:{nodes.port}"] * 3)):
            assert [await post_answer(pki, port) for _ in range(2)] == [503, 200]
    assert bodies == [{"refused": "no"}] * 6


async def test_the_web_ui_works_under_a_path_prefix(tab: Tab, scripted: ScriptedParticipant, tmp_path: Path) -> None:
    scripted.rule = on("do", saying({"state": "started"}))
    config, (port,) = configs(token=TOKEN)[0], free_ports(1)
    (location,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/PROXY.md").read_text(), re.DOTALL)
    location = localized(location, {"https://outlast": config.me.url})
    async with running(config) as node:
        await node.register("desk", scripted.url)
        body = {"protocol": "saga", "branches": APPROVAL, "wait": "none", "timeout_s": 3600}
        await node.call("POST", "/v1/transactions", body, headers={"Idempotency-Key": "ann/17"})
        with nginx(tmp_path, f"server {{ listen 127.0.0.1:{port}; {location} }}"):
            await tab.go(f"http://{SITE}:{port}/outlast/")
            await tab.until("document.activeElement.name === 'token'")
            await tab.write(TOKEN)
            await tab.press("Enter")
            await tab.sees("ann/17")
            async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {TOKEN}"}) as session:
                flow = await session.get(f"http://127.0.0.1:{port}/outlast/v1/flows/ann%2F17")
                assert (await flow.json())["key"] == "ann/17"
            await tab.run("location.hash = '#/flow/ann%2F17'")
            await tab.click("test-1-")
            await tab.click("Abort …")
            await tab.click("Abort it")
            await tab.sees("requested by a client")
    assert all(request["url"].startswith(f"http://{SITE}:{port}/outlast/") for request in tab.requests)
