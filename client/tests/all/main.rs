//! Client tests against the in-memory cluster. They form one binary, because each extra binary would compile and link gRPC again.

mod admission;
mod cluster;
mod common;
mod consumers;
mod deadlines;
mod fallback;
mod history_changes;
mod inline_reads;
mod proxies;
mod read;
mod read_faults;
mod recovering;
mod rejections;
mod resuming;
mod slow_links;
mod snapshots;
mod stalled_nodes;
mod subscribe;
mod unclaimed_writers;
mod writing;
