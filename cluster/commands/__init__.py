"""The commands of `outlast`: the arguments of each, and its work.

`cluster/cli.py` lists the commands. Their files:

    serve     `outlast node`, `outlast participant`;  rehearse  its option of this name
    tx        `outlast tx`;  tx_list, tx_abort, tx_address, tx_by_hand, tx_summary  its actions
    tx_shown  how these print transactions
    flow      `outlast flow`
    local     `outlast up`, `status`, `kill`, `start`, `down`
    copies    `outlast backup`, `outlast restore`
    init      `outlast init`;  project  the files that it writes
    manual    `outlast help`
    completion, certs, chaos, compare, demo, doctor, members, participants, recover   the commands of these names
    nodes     the options that name the nodes to ask;  options  other options that several commands share
"""
