"""Runs a cluster on this machine.

    cluster            starts, stops, kills and pauses the nodes;  leaders  finds the one that leads
    layout             the files of a cluster's folder;  growth  gives a running cluster further nodes
    process            one process;  starting  waits until it listens, and is accepted
    end_with_owner     ends a process when the one that started it is gone
    service            a participant as a process
    moved_participant  warns when its registered name pointed elsewhere
    kill_on_request    lets nodes of such a cluster kill each other, for the page
    in_process         a node and participants within a test's process
    trial              runs operations and undos in a test, without a cluster
    ports              finds free ports;  sockets  finds the process that owns a connection

The `outlast` command, the laboratory and the tests all use it.
"""
