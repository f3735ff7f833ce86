"""The replicated log that joins nodes into a cluster, and the `outlast` command with its tools.

replication/     the replicated log, over Raft or on a single node
cli              the entry point of the `outlast` command
commands/        the implementation of each subcommand
local/           a cluster of real processes on this machine
conformance/     `outlast participant check`: tests any participant against the rules of the participant API
django/          the commands, the client and the test helpers of the Django app
doctor/          `outlast doctor`: finds problems in a cluster, its participants and their databases
lab/             the demo, chaos runs, simulations and other tools that demonstrate or test Outlast
http_client      the HTTP client with which commands call nodes and participants
response_checks  validates the responses of nodes
outages          tells a failing step from one that an outage or a lock delays
certificates     a certificate authority (CA) for one cluster
caller_files     creates the API's callers and their tokens
atomic_files     moves a finished file into place without overwriting another
startup          makes the processes that run commands start faster

The coordinator imports `replication`; the other parts may import the coordinator.
"""
