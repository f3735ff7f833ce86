"""Serves a resource manager over HTTP, either as its own server or mounted in a web application.

server          starts and stops a standalone server
mounted         runs a participant inside a web application
routes          connects the parts that both of them share, and dispatches requests
message_routes  the routes for coordinators
views           the routes for operators and health probes
exchange        the request and response types, independent of the HTTP server
on_aiohttp      the adapter for aiohttp
on_asgi         the adapter for ASGI
lifespan        starts and stops a participant with an ASGI server
workers         lets several worker processes act as one participant
access          decides where a server may listen, and authenticates callers
problems        error responses
intake          collects messages into batches for the resource manager
outcomes        lets callers wait for the answers to their messages
late_failures   keeps a failure that no caller has received, for the next retry
retry_log       logs failed work that will be retried, with a rate limit
resolver        asks the coordinators for the outcome of in-doubt branches
discovery       discovers the current nodes of each cluster
node_requests   the shared parts of requests to nodes
sweeps          finds prepared branches that the resolver does not know about
listings        shares one listing of the prepared branches among concurrent callers
metrics         Prometheus metrics
tls             loads and checks the certificates
reload_signal   handles SIGHUP
"""

from .mounted import MountedParticipant
from .server import Participant, run, serve, start

__all__ = ["MountedParticipant", "Participant", "run", "serve", "start"]
