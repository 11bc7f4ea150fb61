"""A soak test that resembles production. Run it with run.sh.

Two teams send the traffic in flows.py through the client libraries (apps/, libraries.py), boto3 (aws.py) and a webhook.
Meanwhile, operations.py maintains the cluster and injects faults. Whatever the clients observe goes into a history
(history.py), which check.py compares with the guarantees, and report.py turns into a table and a plot.

A third team has slow jobs, ordered groups at a limit and the bulk of the traffic (streams.py). fleet.py runs its producer, and
deploys and kills its workers. They write logs of their own, which job_check.py checks.
"""
