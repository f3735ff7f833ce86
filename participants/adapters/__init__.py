"""The implementation of `PerBranchManager`. An adapter is a user's subclass of it; `per_branch` states the contract.

    branches           two-phase commit, with the adapter's `prepare`, `commit` and `abort`
    steps              saga steps, with the adapter's `do` and `undo`
    file               the record file that both protocols share
    methods            calls the adapter's methods, and searches for the work of interrupted calls
    plain_methods      runs plain `def` methods in threads
    method_parameters  works out which arguments a method takes
    missing_awaits     notices a missing `await` in a method
    doubtful_outcomes  recognizes ambiguous results and refusals
    alarms             logs alarms about those results and refusals

Nothing is imported here. Applications import `PerBranchManager`, `Held` and `Unchanged` from `per_branch`.
"""
