//! Port allocation for servers that a program starts on this machine.
//!
//! A server binds its port shortly after the port was found free, and again after each restart. No other process may take the
//! port in between. Ports therefore come from below the ephemeral range, which a busy test run uses heavily, and from blocks that
//! each process locks for its lifetime. To restart the servers after that process has exited, hold [`KeptPorts`].

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Below Linux's ephemeral range, which starts at 32768, and above the ports of most well-known services.
const PORTS: Range<u16> = 10_016..32_768;
/// Ports per block. More than one cluster needs.
const BLOCK_PORTS: u16 = 32;

/// The port allocator of one process.
struct Ports {
    /// The number of ports tried so far.
    tried: u32,
    /// Each block is locked by a UDP socket on its first port. This does not conflict with TCP servers, and is released on exit.
    blocks: BTreeMap<u16, UdpSocket>,
}

impl Ports {
    const fn new() -> Self {
        Self { tried: 0, blocks: BTreeMap::new() }
    }

    /// Tries the next port. Returns `None` if another process has the port or its block.
    fn try_next(&mut self) -> Option<u16> {
        // Start at a per-process offset, because the ports of an exited process may belong to a cluster that is being restarted.
        let first = std::process::id().wrapping_mul(BLOCK_PORTS.into());
        let port = PORTS.start + (first.wrapping_add(self.tried) % PORTS.len() as u32) as u16;
        self.tried = self.tried.wrapping_add(1);
        (self.take_block(port) && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()).then_some(port)
    }

    /// Locks the port's block, unless another process has locked or reserved it.
    fn take_block(&mut self, port: u16) -> bool {
        let (first, last) = block_of(port);
        let take = || hold(first).and_then(|held| hold(last).map(|_| held));
        self.blocks.contains_key(&first) || take().map(|held| self.blocks.insert(first, held)).is_ok()
    }
}

/// The first and the last port of a port's block.
fn block_of(port: u16) -> (u16, u16) {
    let first = port - port % BLOCK_PORTS;
    (first, first + (BLOCK_PORTS - 1))
}

fn hold(port: u16) -> io::Result<UdpSocket> {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
}

/// Reserves ports that another process got from [`free_ports`]. They are not allocated again until this is dropped, even if that
/// process exits.
#[derive(Debug)]
pub struct KeptPorts {
    /// Each block is reserved by a socket on its last port, because its owner holds the first.
    _blocks: Vec<UdpSocket>,
}

impl KeptPorts {
    /// Reserves the blocks of these ports. Call this while their owner is running. Blocks that are already reserved are skipped.
    ///
    /// # Errors
    /// If a socket cannot be created, for example when the process is out of file descriptors.
    pub fn keep(ports: impl IntoIterator<Item = u16>) -> io::Result<Self> {
        let is_kept = |held: &io::Result<UdpSocket>| held.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        let blocks = ports.into_iter().map(|port| hold(block_of(port).1)).filter(|held| !is_kept(held));
        Ok(Self { _blocks: blocks.collect::<io::Result<_>>()? })
    }
}

/// Returns `count` ports that are free on 127.0.0.1. Within a process, no port is returned twice until the range wraps around.
///
/// # Errors
/// If fewer than `count` ports are free.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    static OWN: Mutex<Ports> = Mutex::new(Ports::new());
    let mut own = OWN.lock().unwrap_or_else(PoisonError::into_inner);
    let free: Vec<_> = PORTS.filter_map(|_| own.try_next()).take(count).collect();
    if free.len() < count {
        return Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            format!("only {} ports are free on 127.0.0.1, but {count} are needed", free.len()),
        ));
    }
    Ok(free)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn free_ports_are_unique_and_below_the_ephemeral_range() {
        let ports: Vec<_> = (0..8).flat_map(|_| free_ports(27).expect("free ports")).collect();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), 8 * 27);
        assert!(ports.iter().all(|port| PORTS.contains(port)), "{ports:?}");
    }

    /// Models a server that is temporarily down.
    #[test]
    fn unbound_port_is_not_given_to_another_process() {
        let port = free_ports(1).expect("a free port")[0];
        assert!(!Ports::new().take_block(port));
    }

    #[test]
    fn kept_port_stays_reserved_after_its_owner_exits() {
        let mut owner = Ports::new();
        // Stay clear of the ports that the other tests in this process use.
        owner.tried = PORTS.len() as u32 / 2;
        let port = PORTS.filter_map(|_| owner.try_next()).next().expect("a free port");
        let _kept = KeptPorts::keep([port, port]).expect("reserving a block twice is allowed");
        drop(owner);
        assert!(!Ports::new().take_block(port));
    }

    #[test]
    fn port_in_use_is_skipped() {
        let next = free_ports(1).expect("a free port")[0] + 1;
        let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, next));
        assert!(!free_ports(3).expect("free ports").contains(&next));
    }
}
