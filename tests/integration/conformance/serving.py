"""Runs the check against a resource manager in this process."""

from outlast.cluster.conformance.run import check
from outlast.cluster.conformance.target import Target
from outlast.cluster.local.ports import HOST, free_ports
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings

QUICK = {"doubt_s": 0.05, "deadline_s": 0.25, "conflict_s": 0.05, "gaps_s": (0, 0.001)}
"""Options that make a check shorter."""


async def unchecked_rules(new_manager, *, restarts=True, **options):
    """Assert that the manager breaks no rule, and return the rules that the check could not fully cover."""
    port, node_port = free_ports(2)
    settings = ServerSettings(
        coordinators=(f"http://{HOST}:{node_port}",),
        caller_token="participant-secret",
        coordinator_token="node-secret",
        in_doubt_after_s=0.01,
        ask_backoff_s=0.01,
        ask_backoff_cap_s=0.05,
    )
    servers = [await start(new_manager(), port=port, settings=settings)]

    async def restart():
        await servers.pop().stop()
        servers.append(await start(new_manager(), port=port, settings=settings))

    target = Target(
        url=servers[0].url,
        token=settings.caller_token,
        node_token=settings.coordinator_token,
        node_port=node_port,
        restart=restart if restarts else None,
        **QUICK | options,
    )
    try:
        report = await check(target)
    finally:
        for server in servers:
            await server.stop()
    assert (report.findings, report.error, report.left_prepared) == ([], None, []), "\n".join(report.lines())
    return {rule for rules in report.unchecked.values() for rule in rules}
