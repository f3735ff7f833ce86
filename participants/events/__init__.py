"""Events: a service publishes them through a transactional outbox, and a saga delivers each one to each subscriber.

event           the limits of an event, and how a branch publishes one
outbox          the interface to the event tables of one database
relay           delivers events from the tables to their subscribers
pacing          how often the relay may query the database
payload         how an event travels in a saga step
aliases         the Pydantic aliases of a handler's parameters
batches         how several events share one saga
subscribers     under which names services receive each topic
absences        how long events have had no subscriber
conflicts       events that are blocked by another saga
wrong_database  events that come from a copy of the registered service's database
first_cluster   which of the configured nodes deliver the events
"""
