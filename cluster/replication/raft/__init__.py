"""Raft consensus on top of pysyncobj: elections, replication, snapshots and membership changes.

| file | purpose |
|---|---|
| `raft_log.py` | implements `ReplicatedLog`, and connects all other parts |
| `replica.py` | adapts pysyncobj's node; the only module that imports pysyncobj |
| `raft_journal.py` | presents the durable journal in the form that pysyncobj expects |
| `guard.py` | corrects pysyncobj's deviations from Raft, so that no acknowledged entry is lost |
| `holdback.py` | delays votes and acknowledgements until the journal is synced |
| `followers.py` | replicates the leader's log to its followers |
| `proposals.py` | tracks pending proposals and their deadlines |
| `prevote.py` | polls the other nodes before an election, so that no healthy leader is deposed |
| `leader_transfer.py` | changes the leader without waiting for an election timeout |
| `disk_stall.py` | notices a hung disk, so that the leader can hand over |
| `snapshot.py` | stores snapshots on disk |
| `compaction.py` | decides when to take a snapshot, and how much of the log to keep |
| `snapshot_transfer.py` | sends a snapshot to a node that is far behind |
| `joining.py` | lets a node with an empty disk join the cluster |
| `reconfiguration.py` | decides whether the set of voters may change |
"""
