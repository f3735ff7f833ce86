"""A mock payment service that knows nothing about Outlast. It declines any charge above 10,000 cents."""

from typing import Any

from aiohttp import web

charges: dict[str, dict[str, Any]] = {}


async def charge(request: web.Request) -> web.Response:
    order, key = await request.json(), request.headers["Idempotency-Key"]
    if order["cents"] > 10_000:
        return web.json_response({"error": "declined"}, status=402)
    state = "captured" if order.get("capture", True) else "authorized"
    return web.json_response(charges.setdefault(key, {**order, "id": f"ch{len(charges) + 1}", "state": state}))


async def change(request: web.Request) -> web.Response:
    found = next((each for each in charges.values() if each["id"] == request.match_info["id"]), None)
    if found is None:
        return web.json_response({"error": "no such charge"}, status=404)
    match request.method, found["state"]:
        case "POST", "authorized":
            found.update(state="captured", capture=True)
        case "DELETE", "authorized":
            found.update(state="voided", cents=0)
        case "DELETE", "captured":
            found.update(state="refunded", cents=0)
        case _, state:
            return web.json_response({"error": f"the charge is {state}"}, status=409)
    return web.json_response(found)


async def shown(request: web.Request) -> web.Response:
    wanted = request.query.get("reference")
    return web.json_response([each for each in charges.values() if wanted in (None, each["reference"])])


app = web.Application()
app.add_routes([web.post("/charges", charge), web.get("/charges", shown)])
app.add_routes([web.delete("/charges/{id}", change), web.post("/charges/{id}/capture", change)])
web.run_app(app, host="127.0.0.1", port=7301)
