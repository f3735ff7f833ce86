"""Delivers messages to participants, and retries each one until it is answered.

delivery         the workers that send queued messages, and their handling of answers and failures
queues           the queues of unanswered messages, per participant
requests         encodes messages as HTTP requests, and decodes the responses
backoff          the pauses between retries
step_timings     the durations and attempts of recent saga steps
stuck_log        the rate-limited warnings about stuck saga steps
traces           the trace context that accompanies a transaction's messages
exceptions       the exceptions that participants report for failed operations

admission        decides whether a participant can take another transaction
response_times   measures how quickly a participant answers
contention       limits concurrency at a participant with many lock conflicts
"""
