"""Assembles a node from its parts (ledger, driver, message delivery and API) on top of any replicated log."""

import asyncio
import logging
import random

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.log import ReplicatedLog
from outlast.cluster.replication.network.own_address import listening_at

from .config import NodeConfig
from .credentials import Credentials
from .http.api import Api
from .http.listening import server
from .http.relay import Relay
from .http.routes.kill_on_request import Trial
from .http.routes.route_group import Parts
from .leader.certificate_watch import CertificateWatch
from .leader.delivery.delivery import Delivery
from .leader.driver import Driver
from .leader.metrics import Metrics
from .leader.requests import Requests
from .ledger.ledger import Ledger
from .restore.changed_database import DatabaseChanges
from .restore.inquiry import Inquiry
from .restore.reused_name import NameCheck
from .telemetry.alarms import AlarmCounter
from .telemetry.process_metrics import CertificateExpiry
from .tls import Tls

_log = logging.getLogger(__name__)


class Node:
    """One node. `stop` transfers leadership and answers waiting clients before it shuts down.

    tls, credentials: loaded from the configuration if omitted, which can raise `ConfigError`.
    rng: the source of random numbers.
    trial: the local cluster of `outlast up`, if the node belongs to one.
    """

    _ledger_type = Ledger
    _driver_type = Driver
    _name_check_type = NameCheck

    def __init__(
        self,
        config: NodeConfig,
        log: ReplicatedLog,
        clock: Clock,
        *,
        tls: Tls | None = None,
        credentials: Credentials | None = None,
        rng: random.Random | None = None,
        trial: Trial | None = None,
    ) -> None:
        self.config = config
        self._tls = tls = tls if tls is not None else Tls.load(config)
        self.credentials = credentials = credentials if credentials is not None else Credentials(config)
        self._rng = rng if rng is not None else random.SystemRandom()
        self.ledger = self._ledger_type(config.cluster)
        self.log = log
        self._metrics = Metrics(config.cluster)
        self._metrics.registry.register(CertificateExpiry(tls.expiry))
        self._alarms = AlarmCounter(self._metrics.alarms)
        self._certificates = CertificateWatch(tls, log)
        self._metrics.reload_failed.set_function(lambda: credentials.reload_failed)
        self.driver = self._driver_type(
            config=config,
            ledger=self.ledger,
            log=log,
            clock=clock,
            metrics=self._metrics,
            delivery=lambda stamp, heard, room: Delivery(
                clock=clock,
                limits=config.limits,
                timing=config.timing,
                stamp=stamp,
                on_answers=heard,
                room=room,
                token_for=credentials.participant_token,
                tls=tls.participants,
                rng=self._rng,
            ),
        )
        self.requests = Requests(config=config, ledger=self.ledger, metrics=self._metrics, driver=self.driver)
        self.inquiry = Inquiry(
            config=config,
            driver=self.driver,
            requests=self.requests,
            ledger=self.ledger,
            tls=tls.participants,
            token_for=credentials.participant_token,
        )
        questions = self.inquiry.questions
        self._databases = DatabaseChanges()
        self.name_check = self._name_check_type(config, self.ledger, self.driver.leadership, questions, self._databases)
        parts = Parts(
            config=config,
            credentials=credentials,
            tls=tls,
            driver=self.driver,
            requests=self.requests,
            ledger=self.ledger,
            log=log,
            clock=clock,
            inquiry=self.inquiry,
            name_check=self.name_check,
            databases=self._databases,
            relay=Relay(config=config, waiters=self.driver.waiters, log=log, clock=clock, tls=tls.api_client),
        )
        self.api = Api(parts, metrics=self._metrics, rng=self._rng, trial=trial)
        self._server = server(self.api, config, tls.api_server)
        credentials.watch(self._server.forget_handlers)

    async def start(self) -> None:
        """Start listening and join the cluster. Raises OSError if the port is in use, or the log's startup error."""
        host, port = self.config.bound_to(self.config.me.api)
        with listening_at(host, port):
            await self._server.start(host, port)
        await self.driver.start()
        logging.getLogger(__package__).addHandler(self._alarms)
        self.inquiry.start()
        self._certificates.start()
        _log.info("node %s of cluster %s listens on %s", self.config.node, self.config.cluster, self.config.me.url)

    async def abandon(self) -> None:
        """Release everything after `start` has failed. No client has been promised anything yet."""
        await self._shut_down()

    async def stop(self) -> None:
        """Transfer leadership, answer waiting clients and shut down. Nothing is lost, because all state is logged."""
        try:
            async with asyncio.timeout(self.config.timing.stop_grace_s):
                await self.driver.leadership.drain()
        except TimeoutError:
            _log.warning("leadership transfer timed out; the other nodes will elect a leader")
        # Wait for requests in progress. They are answered when the new leader's decisions reach this node's ledger.
        await self._shut_down()

    async def disconnect(self) -> None:
        """Cancel this node's queries, and close its HTTP client sessions.

        This waits for neither clients nor the disk, so it does not delay the exit after a fatal error.
        """
        await self.api.close()
        await self._certificates.stop()
        await self.name_check.stop()
        await self._databases.stop()
        await self.inquiry.stop()

    async def _shut_down(self) -> None:
        await self._server.stop()
        await self.disconnect()
        await self.driver.stop()
        logging.getLogger(__package__).removeHandler(self._alarms)
