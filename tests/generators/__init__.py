"""Checks that a generated client sends what its caller asked for, and can read the responses of later releases.

`calls` derives calls of every operation from the OpenAPI document. `programs` writes them as source code for one
generated client, and `recorder` runs that program and compares its requests with the calls.
openapi/clients/run.sh generates the clients and compiles the programs.
"""
