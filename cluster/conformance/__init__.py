"""`outlast participant check`: plays a coordinator against any participant, and reports the rules that it breaks.

rules          the numbered rules of the participant API, and the ways in which a case can end
target         the participant to check, and the means to observe and restart it
model          the correct responses, computed by the state machines of Outlast's own participants
caller         an HTTP client that rejects compressed responses, as a node does
player         sends messages as a node does, records them, and rolls back what they leave behind
orders         the cases that send messages in every order, and at the same time
common         the other cases for all participants: epochs, clusters, refusals, large requests and tokens
restarts       the case that kills and restarts the participant
two_phase      the cases for the floor and for in-doubt branches
sagas          the cases for pivots, retry steps, lost payloads, and open and ended sagas
stand_in_node  answers the participant's outcome queries
run            selects and runs the cases
report         the result, as text and as JSON
"""
