//! Reports calls that an older node does not have.

use cairn_api::v1::{Failure, Reason};
use tonic::{Code, Status};

use crate::routing::attempt::Failed;
use crate::transport::node_channels::Node;

/// Classifies the failure of a call to a service that is newer than 0.1. A node without that service is not retried.
pub(crate) fn open_failure(node: &Node, call: &str, status: Status) -> Failed {
    if status.code() != Code::Unimplemented {
        return status.into();
    }
    let message = format!("{} does not support {call}, which was added after Cairn 0.1; upgrade all nodes", node.address());
    Failed::Responded(Box::new(Failure::new(Reason::Invalid, message)))
}
