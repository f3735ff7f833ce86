"""`manage.py outlast_serve`: serves the project's services and registers them, until SIGTERM or SIGINT."""

import asyncio
import signal
from argparse import ArgumentParser
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from typing import Any, NamedTuple

import uvloop
from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from outlast.coordinator.client import Client, ClientError, OutcomeUnknown, Overloaded, Unavailable
from outlast.coordinator.telemetry.log_filter import report_errors
from outlast.coordinator.telemetry.logs import set_up_log
from outlast.coordinator.telemetry.printing import say
from outlast.coordinator.telemetry.tracing import set_up_tracing
from outlast.participants.django.config import ClusterConfig, ServiceConfig, cluster_config, service_configs
from outlast.participants.manager import ResourceManager
from outlast.participants.server import Participant, start
from outlast.participants.server.reload_signal import ReloadSignal
from outlast.participants.settings import ServerSettings

from ..local.moved_participant import tell_of_move, tell_of_rename
from ..local.ports import HOST


class _Planned(NamedTuple):
    """A service that is about to be served."""

    config: ServiceConfig
    manager: ResourceManager
    settings: ServerSettings


class Command(BaseCommand):  # type: ignore[misc]  # Django has no type annotations
    """The command for production."""

    help = "Serves the services in OUTLAST['SERVICES'], and registers them with the cluster."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the names of the services."""
        parser.add_argument("names", nargs="*", metavar="SERVICE", help="the services to serve; the default is all")

    def handle(self, *_args: str, names: Sequence[str], **_options: Any) -> None:
        """Serve until the process is told to exit."""
        cluster = cluster_config()
        planned = [_Planned(each, each.manager(), each.server_settings(cluster)) for each in _chosen(names)]
        connections.close_all()  # participants have their own
        who = ",".join(each.config.service.name for each in planned)
        set_up_log({"participant": who})
        set_up_tracing({"service.name": who})
        uvloop.run(_serve(cluster, planned))


def _chosen(names: Sequence[str]) -> list[ServiceConfig]:
    configs = {config.service.name: config for config in service_configs()}
    if not configs:
        raise CommandError("there is nothing to serve: list your services in OUTLAST['SERVICES']")
    for name in names:
        if name not in configs:
            raise CommandError(f"there is no service {name}; choose from {', '.join(configs)}")
    return [config for name, config in configs.items() if not names or name in names]


async def _serve(cluster: ClusterConfig, planned: Sequence[_Planned]) -> None:
    loop = asyncio.get_running_loop()
    report_errors(loop)
    async with AsyncExitStack() as stack:
        # A signal cancels only this task, so that a second signal does not interrupt the shutdown.
        running = asyncio.create_task(_run(cluster, planned, stack))
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, running.cancel)
        with suppress(asyncio.CancelledError):
            await running


async def _run(cluster: ClusterConfig, planned: Sequence[_Planned], stack: AsyncExitStack) -> None:
    reload_signal = ReloadSignal(has_tls=any(each.settings.certificate is not None for each in planned))
    served = []
    for each in planned:
        served.append(participant := await _started(each))
        stack.push_async_callback(participant.stop)
        say(f"{each.config.service.name} is listening on {participant.url}")

    def reload() -> None:
        for participant in served:
            participant.reload()

    reload_signal.connect(reload)
    for each, participant in zip(planned, served, strict=True):
        async with Client(cluster.nodes, token=each.settings.coordinator_token, ca=cluster.ca) as client:
            await _register(client, cluster, each.config, participant)
    await asyncio.Event().wait()


async def _started(planned: _Planned) -> Participant:
    options = planned.config.options
    host, port = options.get("HOST", HOST), options.get("PORT", 0)
    try:
        return await start(planned.manager, host=host, port=port, settings=planned.settings)
    except Exception as error:  # each resource manager has its own errors for a misconfigured database
        raise CommandError(f"the service {planned.config.service.name} cannot be served: {error}") from error


async def _register(client: Client, cluster: ClusterConfig, config: ServiceConfig, participant: Participant) -> None:
    """Wait for the cluster however long that takes, since everything starts at once after a reboot."""
    name, url = config.service.name, config.options.get("URL", participant.url)
    is_waiting, before = False, None
    while True:
        try:
            if before is None:  # asked only once, because a registration that seems to fail may have taken effect
                before = await client.participants() if participant.topics else ()
            found = await client.register(
                name, url, batch=True, topics=participant.topics, operations=participant.operations
            )
            break
        except (Unavailable, Overloaded, OutcomeUnknown) as error:  # the client has already retried, with backoff
            if not is_waiting:
                say(f"waiting for the cluster in OUTLAST['NODES']: {error}", on_stderr=True)
            is_waiting = True
        except ClientError as error:
            raise CommandError(f"the service {name} could not be registered: {error}") from error
    say(f"registered as {name}")
    siblings = {each.service.name for each in service_configs()} - {name}  # certainly not former names of this service
    tell_of_rename(name, found.url, participant.topics, [asdict(each) for each in before if each.name not in siblings])
    if "PORT" in config.options:  # otherwise, every start moves the service
        await tell_of_move(name, found.former_url, ca=cluster.ca)
