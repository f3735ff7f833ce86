"""Logging, tracing and process metrics, shared by nodes and participants.

logs              configures logging, as text or JSON
log_filter        suppresses uvloop's errors about connections that were just closed
alarms            counts the log lines that are marked ALARM
printing          output that survives a closed pipe or a full disk
process_metrics   Prometheus metrics about the process itself
tracing           W3C trace context and OpenTelemetry spans
"""
