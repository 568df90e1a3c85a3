"""Builds a cluster on one machine, and injects faults into it. See docs/operations/chaos-testing.md."""
