//! Tests of the workspace's manifests. Those that start the binary are in `tests/e2e`.

mod edges;
