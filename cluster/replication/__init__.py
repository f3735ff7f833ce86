"""A replicated log of opaque commands: one small protocol (`log.py`), and its implementations.

Nothing in this package knows what a transaction is, and it imports nothing of ours.

| file | what it does |
|---|---|
| `log.py` | defines what a replicated log promises |
| `raft_log.py` | implements it over Raft, and drives a node turn by turn |
| `raft.py` | adapts pysyncobj's node, and is the only importer of pysyncobj |
| `followers.py` | sends a leader's log to its followers |
| `proposals.py` | keeps the proposals that have no answer yet |
| `succession.py` | changes the leader without an election timeout |
| `membership.py` | lets a node become a voter, by the rules of `voter_status.py`; `marker.py` stores that |
| `counting.py` | says which nodes count, by the log; `reconfiguration.py` decides when that may change |
| `guard.py` | checks messages before pysyncobj gets them, so that nothing acknowledged is lost |
| `transport.py` | keeps a connection to each other node |
| `link.py` | authenticates the other end of one connection, and reads its frames |
| `raft_messages.py` | defines the messages between nodes |
| `tls_listener.py` | accepts TLS connections; `dialing.py` makes connections; `own_address.py` checks where to listen |
| `log_limiter.py` | limits what is logged about unknown callers |
| `peer_levels.py` | remembers which level each connected node understands |
| `clock_differences.py` | compares the nodes' clocks |
| `holdback.py` | holds back votes and acknowledgements until the journal is synced |
| `raft_journal.py` | gives pysyncobj the journal in the form that it expects |
| `journal.py` | the journal; `segments.py`, `records.py`, `log_entries.py`, `disk.py`, `pump.py` are its parts |
| `snapshot.py` | stores the state as of one entry on disk |
| `compaction.py` | decides when to take a snapshot, and which part of the log stays |
| `catch_up.py` | sends a snapshot to a node that is far behind |
| `prevote.py` | polls the other nodes before an election, so that no healthy leader is deposed |
| `settings.py` | times and limits |
| `offline.py` | reads the folder of a node that does not run |
| `solo.py` | implements the log on one disk, without replication; `term.py` stores its term and vote |
| `memory_log.py` | implements the log in the memory of one process, for tests |
| `clock.py` | real and virtual time |
"""
