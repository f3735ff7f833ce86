"""A mock payment service that behaves as real providers document. The test controls its clock and its faults.

It stores the first response for an idempotency key, even an error, and expires it after a day. While a call is in
progress, other calls with its key are rejected. References never expire.
"""

import asyncio
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

DAY_S = 24 * 3600.0


class Payments:
    """url: where it is. now_s: its clock. faults: what happens to the next charges, one word each."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.faults: list[str] = []
        self.charges: list[dict[str, Any]] = []
        self.slow = asyncio.Event()
        """Set: a charge that was `slow` is charged now."""
        self.under_way: set[str] = set()
        self.canned: dict[str, tuple[int, Any]] = {}
        """Fixed responses by request, such as "POST /charges": a status, and a JSON body or a redirect's location."""
        self.bodies: list[str] = []
        """The text of each request for a charge."""
        self._kept: dict[str, tuple[float, web.Response]] = {}

    async def start(self) -> web.AppRunner:
        app = web.Application(middlewares=[self._intercept])
        app.add_routes(
            [
                web.post("/charges", self._charge),
                web.get("/charges", self._found),
                web.delete("/charges/{id}", self._refund),
                web.post("/charges/{id}/capture", self._capture),
            ]
        )
        runner = web.AppRunner(app, shutdown_timeout=0)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        self.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        return runner

    def shown(self) -> list[tuple[str, int, str]]:
        return [(each["id"], each["cents"], each["state"]) for each in self.charges]

    @web.middleware
    async def _intercept(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if (canned := self.canned.get(f"{request.method} {request.path}")) is None:
            return await handler(request)
        status, value = canned
        if 300 <= status < 400:
            return web.Response(status=status, headers={"Location": value})
        return web.json_response(value, status=status)

    async def _charge(self, request: web.Request) -> web.StreamResponse:
        key, order = request.headers["Idempotency-Key"], await request.json()
        self.bodies.append(await request.text())
        if len(key) > 40:
            return web.json_response({"error": "the key is too long"}, status=400)
        at, kept = self._kept.get(key, (-DAY_S, None))
        if kept is not None and self.now_s - at < DAY_S:
            return web.json_response(text=kept.text, status=kept.status)
        if key in self.under_way:
            return web.json_response({"error": "the key is in use"}, status=409)
        fault = self.faults.pop(0) if self.faults else ""
        self.under_way.add(key)
        if fault == "slow":
            await self.slow.wait()  # it goes on when its caller is gone
        if fault == "error":
            answer = web.json_response({"error": "a moment of trouble"}, status=500)
        elif order["cents"] > 10_000:
            answer = web.json_response({"error": "declined"}, status=402)
        else:
            state = "captured" if order.get("capture", True) else "authorized"
            state, status = ("pending", 202) if fault == "pending" else (state, 200)
            self.charges.append({"id": f"ch{len(self.charges) + 1}", "state": state, **order})
            answer = web.json_response(self.charges[-1], status=status)
        self._kept[key] = self.now_s, answer
        self.under_way.discard(key)
        if fault == "lost" and request.transport is not None:
            request.transport.abort()
        return answer

    async def _found(self, request: web.Request) -> web.Response:
        return web.json_response([each for each in self.charges if each["reference"] == request.query["reference"]])

    async def _refund(self, request: web.Request) -> web.Response:
        return self._change(request, {"authorized": "voided", "captured": "refunded"})

    async def _capture(self, request: web.Request) -> web.Response:
        return self._change(request, {"authorized": "captured"})

    def _change(self, request: web.Request, states: dict[str, str]) -> web.Response:
        (charge,) = [each for each in self.charges if each["id"] == request.match_info["id"]]
        if charge["state"] not in states:
            return web.json_response({"error": f"it is {charge['state']}"}, status=409)
        charge["state"] = states[charge["state"]]
        return web.json_response(charge)
