//! The program's allocator: mimalloc.
//!
//! A write is a few dozen small blocks that live for one round to a quorum. With a thousand writers glibc spent an eighth of all time on
//! its lists of free ones, which lie all over memory; mimalloc hands out neighbours. `Cargo.toml` asks for its second version, without huge
//! pages: so it gives memory back within a tenth of a second, and nodes hold about what they held with glibc (decision 35).

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
