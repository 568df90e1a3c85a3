//! Tests of the queue on a simulated disk.
