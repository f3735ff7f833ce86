"""The leader's work: driving each transaction to completion, and keeping the log time.

Start with `driver`, which connects the other parts. Every node has all of them, because it may become leader at any
moment.

    requests        handles requests from clients, participants and operators
    refusals        checks a request against its transaction, and builds the errors
    capacity        checks the limits before a transaction begins
    retry_steps     rejects a saga whose retry step names an unknown operation
    waiters         lets requests wait for a decision or a change of leader
    sequences       assigns the sequence numbers of new gids

    driver          the main loop: applied entry -> owed -> tally -> decide -> propose
    running         the transactions being driven, and their soft state
    performer       carries out the effects that a transaction owes
    sagas           fills in and checks the results of saga steps
    proposer        proposes the protocols' entries, and retries failed proposals
    group_commit    batches many entries into one log command
    deadlines       a heap of due times

    leadership      tracks whether this node is the leader
    leader_watch    warns while this node knows of no leader
    timers          timers that are cancelled when leadership is lost
    adoption        resumes the transactions that the previous leader left
    after_restore   holds transactions back until a restore is reconciled
    cluster_level   raises the log level once all nodes support it

    delivery/       sends messages to participants until each is answered
    stamps          the epoch and floor that accompany each message
    floor           computes the gid below which participants may drop their records
    open_sagas      tells participants which sagas are still open

    housekeeping    periodic work, such as expiring old transactions
    leader_time     the timestamps of the leader's commands
    clock_skew      finds nodes whose wall clock is wrong
    certificate_watch   reports expired certificates, and then transfers leadership

    waiting         what an unfinished transaction is waiting for
    metrics         the Prometheus metrics
    counts          the counts that are computed for each scrape
"""
