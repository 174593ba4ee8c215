//! Ports for servers that a program starts on this machine.
//!
//! A server binds its port a moment after it was found free, and again after each restart. Meanwhile nobody else may take it: so the
//! ports lie below those that the system lends to outgoing connections, which a busy test run opens by the hundred, and each process
//! takes them from blocks that are its own for as long as it runs. Who starts the servers again after that process has ended holds
//! [`KeptPorts`].

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Below 32768, where Linux begins to lend ports to outgoing connections, and above the names that most services have.
const PORTS: Range<u16> = 10_016..32_768;
/// Ports of a block: more than one cluster takes.
const BLOCK_PORTS: u16 = 32;

/// The ports of a process.
struct Ports {
    /// How many were tried.
    tried: u32,
    /// Each block is held by a UDP socket at its first number: that stands in no server's way, and goes with the process.
    blocks: BTreeMap<u16, UdpSocket>,
}

impl Ports {
    const fn new() -> Self {
        Self { tried: 0, blocks: BTreeMap::new() }
    }

    /// Tries the next port; none if another process has it, or its block.
    fn try_next(&mut self) -> Option<u16> {
        // Not all at the same place: the ports of one that has ended may be those of a cluster that is started again.
        let first = std::process::id().wrapping_mul(BLOCK_PORTS.into());
        let port = PORTS.start + (first.wrapping_add(self.tried) % PORTS.len() as u32) as u16;
        self.tried = self.tried.wrapping_add(1);
        (self.take_block(port) && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()).then_some(port)
    }

    /// Takes the block of a port, unless another process has it, or somebody keeps it.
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

/// Ports that another process has got from [`free_ports`]: until this is dropped nobody else gets them, though that one ends.
#[derive(Debug)]
pub struct KeptPorts {
    /// Each block is kept by a socket at its last number, as the first is its owner's.
    _blocks: Vec<UdpSocket>,
}

impl KeptPorts {
    /// Keeps the blocks of these ports; to be called while their owner runs. One that is kept already is left to its keeper.
    ///
    /// # Errors
    /// If the system gives no socket, as when the process is out of descriptors.
    pub fn keep(ports: impl IntoIterator<Item = u16>) -> io::Result<Self> {
        let is_kept = |held: &io::Result<UdpSocket>| held.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        let blocks = ports.into_iter().map(|port| hold(block_of(port).1)).filter(|held| !is_kept(held));
        Ok(Self { _blocks: blocks.collect::<io::Result<_>>()? })
    }
}

/// So many ports that are free on 127.0.0.1. Calls of one process never get the same ones until all have been handed out.
///
/// # Errors
/// If there are not so many.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    static OWN: Mutex<Ports> = Mutex::new(Ports::new());
    let mut own = OWN.lock().unwrap_or_else(PoisonError::into_inner);
    let free: Vec<_> = PORTS.filter_map(|_| own.try_next()).take(count).collect();
    if free.len() < count {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, format!("{} free ports on 127.0.0.1, not {count}", free.len())));
    }
    Ok(free)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn free_ports_are_handed_out_once_and_never_lent_to_outgoing_connections() {
        let ports: Vec<_> = (0..8).flat_map(|_| free_ports(27).expect("free ports")).collect();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), 8 * 27);
        assert!(ports.iter().all(|port| PORTS.contains(port)), "{ports:?}");
    }

    /// As while the server that is to have it is down.
    #[test]
    fn a_port_that_nobody_listens_at_is_not_for_another_process() {
        let port = free_ports(1).expect("a free port")[0];
        assert!(!Ports::new().take_block(port));
    }

    #[test]
    fn a_port_that_is_kept_is_for_nobody_else_after_its_owner_has_ended() {
        let mut owner = Ports::new();
        // Far from where the other tests of this process look.
        owner.tried = PORTS.len() as u32 / 2;
        let port = PORTS.filter_map(|_| owner.try_next()).next().expect("a free port");
        let _kept = KeptPorts::keep([port, port]).expect("a block that is kept already is no error");
        drop(owner);
        assert!(!Ports::new().take_block(port));
    }

    #[test]
    fn a_port_that_is_taken_is_passed_over() {
        let next = free_ports(1).expect("a free port")[0] + 1;
        let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, next));
        assert!(!free_ports(3).expect("free ports").contains(&next));
    }
}
