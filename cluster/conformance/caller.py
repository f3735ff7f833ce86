"""An HTTP client that treats compression as a node does: it neither asks for compressed responses nor accepts them."""

import aiohttp

from ..http_client import Caller, Unreachable


class Compressed(Unreachable):
    """The participant has responded, but a node could not read the response."""

    def __init__(self, status: int, encoding: str) -> None:
        super().__init__(f"{status} with Content-Encoding {encoding!r:.40}, which nodes do not accept")
        self.status = status


class NodeCaller(Caller):
    """A `Caller` whose POST requests raise `Compressed` instead of decompressing the response."""

    async def __aenter__(self) -> NodeCaller:
        await super().__aenter__()
        assert self._session is not None
        self._session.headers["Accept-Encoding"] = "identity"
        trace = aiohttp.TraceConfig()
        trace.on_request_end.append(_reject_compression)
        trace.freeze()
        self._session.trace_configs.append(trace)
        return self


async def _reject_compression(_session: object, _context: object, request: aiohttp.TraceRequestEndParams) -> None:
    encoding = request.response.headers.get("Content-Encoding", "").strip().lower()
    # The check must still be able to read `GET /branches`, to confirm that it has left nothing prepared.
    if request.method == "POST" and encoding not in ("", "identity"):
        request.response.close()
        raise Compressed(request.response.status, encoding)
