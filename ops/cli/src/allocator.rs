//! The program's allocator: mimalloc.
//!
//! A write is a few dozen small blocks that live for one round to a quorum. With a thousand writers glibc spent an eighth of all time on
//! its lists of free ones, which lie all over memory; mimalloc hands out neighbours. `Cargo.toml` takes its second version, and has it not
//! ask for huge pages: else nodes hold far more memory (decision 35).

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
