"""The ledger: the state machine that every node replicates, and its storage formats.

    ledger               applies log commands
    ledger_state         holds transactions, participants and idempotency keys, and answers queries
    verdicts             the result of applying an entry, and what is known about an outcome
    filters              selects transactions for listings
    generated_keys       idempotency keys for requests that come without one
    log_time             the time by which transactions time out and expire

    rows                 the compact in-memory table and key index
    packed               the encoding of ended transactions
    compressed_results   compression of large results
    outcomes_by_key      outcomes of expired transactions, by idempotency key
    history              expired transactions that operators can still look up

    commands             the encoding of log commands
    record_codec         the encoding of records
    snapshot_format      the encoding of snapshots
    backup_file          the file format of backups
    cluster_name         checks the configured cluster name against the log

    restored             applies the entries of a restore
    lost_range           the gids whose outcome is unknown after a restore
    found_sagas          brings sagas up to date after a restore

`coordinator.levels` explains how to add a field or a kind of entry.
"""
