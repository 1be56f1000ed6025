"""The tests that cannot apply to a topology of `topologies.py`. Each row has the topologies, the reason and the tests."""

EXCEPTIONS = []
