"""Polling with a deadline."""

import time

POLL_INTERVAL_S = 2


def wait_until(description, predicate, timeout_s=180):
    """Calls `predicate` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + timeout_s
    while not (value := predicate()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {timeout_s} s: {description}")
        time.sleep(POLL_INTERVAL_S)
    return value
