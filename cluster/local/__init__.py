"""Runs a cluster on this machine, for the `outlast` command, the lab and the tests.

cluster            starts, stops, kills and pauses the nodes
leaders            finds the leader
layout             the files in a cluster's directory
growth             adds nodes to a running cluster
process            controls one process
starting           waits until a new process listens and has joined
end_with_owner     makes a process exit when its owner does
reloading          restarts a command when the code changes
service            runs a participant as a process
moved_participant  warns when a registration moves a participant or renames a subscriber
kill_on_request    lets the web UI kill nodes of a local cluster
in_process         runs a node and participants inside a test's process
settling           finds the unfinished work of such a node, for `settle`
trial              runs operations and compensations in a test, without a cluster
ports              finds free ports
sockets            finds the process that owns a connection
"""
