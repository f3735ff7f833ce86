"""Reconciliation after a restore: asks the participants for the outcomes that the backup does not know.

    inquiry           asks the participants in rounds, and logs the conclusions
    saga_inquiry      the part of each round that concerns sagas
    questions         sends the queries to participants, and validates the responses
    reconcile         the rules that derive an outcome from participants' records
    reconcile_sagas   the same rules for sagas
    lost_results      marks the results of saga steps that cannot be recovered
    unusable_results  finds the steps whose results the lost cluster had rejected
    generation        keeps out the nodes and data of the cluster from before the restore
    reused_name       refuses transactions if the cluster has lost its data and was started without a restore
    changed_database  raises an alarm if a participant switches to another database

The backup itself is received by `coordinator.http.routes.backup` and applied by `coordinator.ledger.restored`.
"""
