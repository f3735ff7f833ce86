"""The coordinator node, which decides transactions and drives them to completion from a replicated log.

__main__  node      start one node: __main__ chooses the log, and node assembles the parts
config  limits      a node's settings; its limits and timeouts
tls                 a node's certificates and keys
callers             the API's callers and their roles, and the file that lists them
credentials         the tokens and callers in effect, which SIGHUP reloads
pending_restart     what a restart would change, and whether the node could start again
descriptors         raises the limit on open files
levels              which log entries each version of the software understands
errors              the errors of the API, with their codes
wire                the encoding of messages to participants, singly or in batches
connections         a minimal HTTP client with a connection pool, for the leader and the Python client
protocol/           the pure state machines that decide transactions: a new protocol goes here
ledger/             the replicated state, and how it is stored
leader/             drives transactions to completion, and calls participants
restore/            asks participants about transactions that a restored backup lacks
http/               the HTTP API and the web UI
client/             the Python client
reading/            parsing and validation of input, shared with participants
serving/            the HTTP server, shared with participants
telemetry/          logging, process metrics and tracing, shared with participants

Imports run in one direction only, from `__main__` down to `protocol/`, `reading/`, `serving/` and `telemetry/`.
"""
