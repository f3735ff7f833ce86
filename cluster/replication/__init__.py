"""A replicated log of opaque commands: one small interface (`log.py`) and its implementations.

The coordinator stores its decisions in this log, so that they survive the loss of a node. Nothing in this package knows
what a transaction is, and it imports nothing from the rest of Outlast.

| file | purpose |
|---|---|
| `log.py` | the interface of a replicated log, and its guarantees |
| `raft/` | implements the log with Raft; start reading at `raft/raft_log.py` |
| `voters/` | decides which nodes may vote |
| `network/` | authenticated connections between nodes, and their messages |
| `storage/` | the durable journal on disk |
| `solo.py` | implements the log on one disk, for a single-node cluster |
| `solo_file.py` | defines that log's file format, and tells a torn write from damage |
| `solo_writer.py` | appends to that log's file, and trims it |
| `solo_compaction.py` | decides when that log takes a snapshot |
| `memory_log.py` | implements the log in memory, for tests |
| `offline.py` | reads the log of a stopped node |
| `settings.py` | timeouts and limits |
| `clock.py` | the clock interface, which simulations replace |

Imports between the directories run one way, from `raft/` down to `storage/`.
"""
