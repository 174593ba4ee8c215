//! A gateway is the only address of a client behind a forwarded port or a load balancer. None of the addresses that the cluster
//! advertises works for that client, so it depends on forwarding.

use std::io;
use std::sync::{Mutex, PoisonError};

use cairn_client::{Connecting, Connector};

use crate::machine::client_address;
use crate::rng::SimRng;

/// The address of every gateway.
pub(crate) const ADDRESS: &str = "gateway:7000";

/// Where a gateway sends each connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gateway {
    /// Always to this node, like a forwarded port.
    To(u64),
    /// To a random one of the first `nodes` nodes, like a load balancer without health checks.
    Balancing { nodes: u64 },
}

impl Gateway {
    /// Wraps a connector so that it reaches only this gateway.
    pub(crate) fn before(self, real: impl Connector, rng: SimRng) -> impl Connector {
        Restricted { gateway: self, real, rng: Mutex::new(rng) }
    }
}

struct Restricted<Real> {
    gateway: Gateway,
    real: Real,
    rng: Mutex<SimRng>,
}

impl<Real: Connector> Connector for Restricted<Real> {
    fn connect(&self, address: String) -> Connecting {
        if address != ADDRESS {
            return Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) });
        }
        let node = match self.gateway {
            Gateway::To(node) => node,
            Gateway::Balancing { nodes } => self.rng.lock().unwrap_or_else(PoisonError::into_inner).number(1, nodes),
        };
        self.real.connect(client_address(node))
    }
}
