//! The cluster that a workload runs against: simulated, or external with real processes, sockets and disks.

use std::sync::Arc;

use cairn_client::{Cairn, Connector};

use crate::faults::delayed_request::Gate;
use crate::gateway::{self, Gateway};
use crate::injected_bugs::{self, Bug};
use crate::machine::client_address;
use crate::network;
use crate::plan::Plan;
use crate::rng::SimRng;

/// How clients reach the cluster's nodes.
#[derive(Clone, Debug)]
pub(crate) enum Site {
    /// Simulated nodes, over the simulated network.
    Simulated,
    /// Simulated nodes, reachable only through a gateway.
    Behind(Gateway),
    /// External nodes at these client addresses, in node id order from 1.
    External(Arc<[String]>),
}

impl Site {
    /// A node's client address.
    pub(crate) fn address(&self, node: u64) -> String {
        match self {
            Self::Simulated | Self::Behind(_) => client_address(node),
            Self::External(addresses) => {
                let index = usize::try_from(node - 1).expect("the node id is small");
                addresses[index].clone()
            }
        }
    }

    /// Whether a client can choose the node that it reads from.
    pub(crate) fn reaches_every_node(&self) -> bool {
        !matches!(self, Self::Behind(_))
    }

    /// Creates a client that knows all nodes of the plan, or only its gateway.
    pub(crate) fn connect(&self, plan: &Plan, rng: &mut SimRng) -> Cairn {
        self.connect_over(self.connector(plan, rng), plan, rng)
    }

    /// Like `connect`, with all connections passing through `gate`.
    pub(crate) fn connect_behind(&self, gate: &Gate, plan: &Plan, rng: &mut SimRng) -> Cairn {
        self.connect_over(gate.clone().before(self.connector(plan, rng)), plan, rng)
    }

    fn connect_over(&self, connector: impl Connector, plan: &Plan, rng: &mut SimRng) -> Cairn {
        let endpoints = match self {
            Self::Behind(_) => vec![gateway::ADDRESS.to_owned()],
            Self::Simulated | Self::External(_) => (1..=plan.nodes).map(|node| self.address(node)).collect(),
        };
        let builder = Cairn::builder()
            .endpoints(endpoints)
            .connector(connector)
            .seed(rng.any())
            .deadline(plan.load.deadline)
            .attempt_timeout(plan.load.attempt_timeout);
        builder.build().expect("the addresses are well formed")
    }

    fn connector(&self, plan: &Plan, rng: &SimRng) -> impl Connector + use<> {
        let connector: Box<dyn Connector> = match (self, plan.bug) {
            (Self::Simulated, Some(Bug::WireDamages)) => Box::new(injected_bugs::connect_over_bad_wire),
            (Self::Simulated, _) => Box::new(network::connect),
            (Self::Behind(gateway), _) => Box::new(gateway.before(network::connect, rng.stream("gateway"))),
            (Self::External(_), _) => Box::new(cairn_api::connect_tcp),
        };
        move |address| connector.connect(address)
    }
}
