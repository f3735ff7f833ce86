"""The checks of `outlast doctor`, which finds problems in a cluster, its participants and their databases.

cluster        queries the nodes
participants   queries the participants' servers
postgres       inspects a PostgreSQL server
mariadb        inspects a MariaDB or MySQL server
replicas       reports MariaDB and MySQL replicas whose replication has stopped
prepared       evaluates prepared branches against the state of their transactions
sagas          evaluates sagas
refusals       reports refusals that need a change of code or settings
heuristics     reports transactions whose data an operator must check
capacity       reports a full ledger, and idempotency keys that expire early
expiry         reports certificates that expire soon
credentials    reports incomplete rotations of tokens and certificates
probes         has the leader test its token and CA on each participant
mix_ups        reports participants that could mix up databases, clusters or each other's reservations
subscriptions  reports event handlers that are not subscribed to their topics
causes         reports participants that cannot use their database
findings       the findings, their severity, and the exit status

Each target is handled in two steps: `look` collects facts, and `judge`, a pure function, turns the facts into findings.
The doctor changes nothing, and sends no request that would make a node write to its log.
"""
