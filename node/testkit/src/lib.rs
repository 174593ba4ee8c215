//! Clusters, waits and sample data for the tests of several crates.
