"""The parts of the app `outlast.django` that call or run a cluster. The others are in `participants.django`.

clients            the project's client, and transactions over several of Django's connections
partial_rollbacks  the alarm for an inner block that rolls back in only some of those connections
serving            `manage.py outlast_serve`, which serves the project's services
development        `manage.py outlast_dev`, which also runs a node, and restarts the services when the code changes
testing            a cluster on the test databases, and rehearsals
pytest_plugin      the fixture `outlast_cluster`
"""
