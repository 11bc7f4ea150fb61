"""The corruption campaign. Run it with tests/faults/corruption.py.

`plan` derives each round from the seed, `injection` corrupts the files, `workload` sends messages and checks the
invariants, `deployment` supervises the nodes, `rounds` ties these together, and `report` prints the results.
"""
