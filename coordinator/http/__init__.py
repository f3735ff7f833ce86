"""Serves the API of a node: requests are read, answered, or passed on to the leader.

    transactions  participants  flows
                                  the routes of the API, by path: a new route goes here
    health  reconciliation        likewise: the node's state;  the progress after a restore
    members                       likewise: which nodes count
    addresses                     make and check the addresses of single steps
    copies                        likewise: backup and restore
    overview  decisions           what the page shows at a glance;  throughput and latency of the last minutes
    page/  kill_on_request        the page for people;  kills nodes, in a cluster to try things
    api  route_group              collect all routes;  give them the parts of the node
    exchange  routing             what requests, answers and routes are;  finds the route for a request
    parsing  submission           what clients send: a new field goes here
    steps  fields                 the steps of a saga, and their order;  checks that several requests share
    rendering                     what clients receive
    relay  forwarder              find the leader;  send it a request, and its answer back
    application  body             answers requests, whoever has read them;  reads a body with aiohttp
    listening  security           opens the port;  checks tokens, certificates and origins
    scrapes                       makes the page of `GET /metrics`

`docs/openapi.json` describes the API, and `docs/API.md` explains it.
"""
