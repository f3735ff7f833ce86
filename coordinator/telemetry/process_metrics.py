"""The Prometheus metrics that every Outlast process exports: CPU time, memory, open files, version and certificates."""

from collections.abc import Iterator, Mapping
from functools import cache
from importlib.metadata import version

from prometheus_client import CollectorRegistry, Info, Metric, ProcessCollector
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector


def describe_process(registry: CollectorRegistry) -> None:
    """Add the process metrics to `registry`."""
    ProcessCollector(registry=registry)
    Info("outlast_build", "The running version of Outlast", registry=registry).info({"version": _version()})


@cache
def _version() -> str:
    """Cached, because each lookup searches `sys.path` and parses the package's metadata."""
    return version("outlast")


class CertificateExpiry(Collector):
    """Exports when the loaded certificates expire. `expiry` maps settings to Unix timestamps, and may change."""

    def __init__(self, expiry: Mapping[str, float]) -> None:
        self._expiry = expiry

    def collect(self) -> Iterator[Metric]:
        """One sample for each setting."""
        metric = GaugeMetricFamily(
            "outlast_certificate_expiry_timestamp_seconds",
            "When the certificate that is loaded for this setting expires",
            labels=["setting"],
        )
        for setting, at in self._expiry.items():
            metric.add_metric([setting], at)
        yield metric
