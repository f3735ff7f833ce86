"""Keeps other sites' web pages out of the API.

A node without a token serves everyone on its machine, including any web page that is open in a browser there. Three
rules prevent abuse:

- `check_origin` rejects cross-site requests. Browsers send `Origin` with every request that can change something, and
  with every request whose response a page can read. A reverse proxy may rewrite `Host`, so a request is also
  accepted if the browser marks it as same-origin, or if it comes from `public_url`.
- `check_host` prevents DNS rebinding, in which a site points its own name at this machine so that the origin looks
  right. See `coordinator.serving.browsers`.
- `ClusterOrigins` makes an exception for the cluster's own nodes, so that the web UI can fail over when its node dies.
"""

from collections.abc import Mapping
from typing import Final

from yarl import URL

from ..config import NodeConfig
from ..errors import Forbidden, StrangeHost
from ..reading.addresses import is_loopback
from ..serving.browsers import may_be_a_site
from ..serving.request_heads import Head

_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
"""Browsers leave these out."""


class ClusterOrigins:
    """The browser origins of the cluster's nodes, which may send cross-origin requests to each other."""

    def __init__(self, config: NodeConfig) -> None:
        self.origins = frozenset(origin for peer in config.nodes for origin in _origins(peer.url))
        self.public = None if config.public_url is None else str(URL(config.public_url).origin())

    def headers_for(self, head: Head) -> Mapping[str, str]:
        """The CORS headers for a request from another node's web UI, and no headers for any other request."""
        origin = head.headers.get("Origin")
        if origin is None or origin not in self.origins or _is_own(origin, head):
            return {}
        return {"Access-Control-Allow-Origin": origin, "Vary": "Origin"}


def _origins(url: str) -> tuple[str, ...]:
    """The origin of a node's URL, plus the `localhost` form if the node is on loopback."""
    scheme, _, address = url.partition("://")
    address = address.removesuffix(_DEFAULT_PORTS[scheme])
    host, colon, port = address.rpartition(":")
    if is_loopback(host):
        return f"{scheme}://{address}", f"{scheme}://localhost{colon}{port}"
    return (f"{scheme}://{address}",)


def check_origin(head: Head, cluster_origins: ClusterOrigins) -> None:
    """Raise `Forbidden` for a request from a web page of another site.

    Browsers let any page post to loopback, where a node may have no token, but they send the page's origin.
    """
    origin = head.headers.get("Origin")
    if origin is None or _is_own(origin, head) or origin in cluster_origins.origins or origin == cluster_origins.public:
        return
    # A page cannot set this header. Browsers send it only over https and to loopback.
    if head.headers.get("Sec-Fetch-Site") != "same-origin":
        raise Forbidden(
            "cross-origin requests are not allowed. If this is the node's own web UI behind a reverse proxy, "
            "make the proxy forward the Host header with its port, or set public_url"
        )


def _is_own(origin: str, head: Head) -> bool:
    return origin.rpartition("//")[2] == head.headers.get("Host")


def check_host(head: Head, url: str) -> None:
    """Raise `StrangeHost` if a browser uses a host name that a public site could own. `url` is this node's URL.

    The check is for nodes without a token, which listen only on loopback. Over TLS, the browser has already verified
    the name against the certificate.
    """
    if not head.secure and may_be_a_site(head.headers):
        name = head.headers["Host"][:253]
        raise StrangeHost(
            f"{name!r} could belong to a web site that impersonates this node, so browsers may not use that name; "
            f"nothing was done. Open {url}, or configure a token or TLS to allow any name"
        )
