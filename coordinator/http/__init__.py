"""A node's HTTP API and web UI. Each request is either answered locally or forwarded to the leader.

routes/         the request handlers, one module per group of paths: a new route goes here
parsing/        validates what clients send: a new request field goes here
page/           the web UI
rendering       converts records to the JSON that clients receive
api             collects all routes
exchange        the request, response and route types
routing         finds the route for a request
application     authenticates and dispatches a request, and turns errors into responses
authentication  finds the caller of a request, by token or client certificate
permissions     what each role may do: a new route needs an entry here
audit           logs who changed something by hand, and who was refused
redirects       logs requests that a proxy's redirect has probably changed
ignored_input   warns about query parameters and headers that have no effect
security        keeps other sites' web pages out
body            reads a request body within the size and time limits
relay           finds the leader, and retries when the leader changes
forwarder       sends a request to another node
listening       opens the API port

`docs/openapi.json` specifies the API, and `docs/API.md` explains it.
"""
