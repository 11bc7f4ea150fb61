"""The corruption campaign. Run it with tests/faults/corruption.py.

`plan` derives each round from the seed, `damage` changes the files, `workload` creates messages and checks the laws
about them, `deployment` supervises the nodes, `rounds` puts these together, and `report` prints the results.
"""
