"""The routes of the HTTP API, one module for each group of paths.

transactions      /v1/transactions and /v1/outcomes
submission        attaches an idempotency key to a new transaction when it needs one
addresses         signed links for completing a saga step
timings           the durations and attempts of a saga's steps
participants      /v1/participants
probes            /v1/probes, the participants that cannot be reached
flows             /v1/flows, the events with one key
health  scrapes   /v1/cluster and the health checks; /metrics
loaded_credentials   /v1/credentials, the tokens and certificates in effect
members           /v1/members, voters and learners
backup            /v1/backup and /v1/restore
reconciliation    /v1/reconciliation, the progress after a restore
overview          /v1/overview, for the web UI
decisions         the throughput and latency figures in the overview
kill_on_request   kills a node of a local trial cluster
route_group       the base class of these route groups
"""
