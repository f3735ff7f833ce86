"""The subcommands of `outlast`. Each module declares a command's arguments and implements it.

`cluster/cli.py` lists the commands. These modules have the name of their command: certs, chaos, compare, completion,
demo, doctor, flow, init, members, participants, recover and tx/. The other modules are:

backup         `outlast backup` and `restore`
local          `outlast up`, `status`, `kill`, `start` and `down`
manual         `outlast help`
serve          `outlast node` and `participant`
check          `outlast participant check`
rehearse       `outlast participant --rehearse`
lost_majority  the file operations of `outlast recover`
project        the files that `outlast init` writes
nodes          the options that select the nodes to call, and the connection to those nodes
times          times and durations in arguments
confirmation   asks the operator before an action that cannot be taken back
options        other options that several commands share
terminal       output helpers and exit statuses
"""
