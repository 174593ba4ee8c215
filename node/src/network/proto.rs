//! The generated messages and stubs of the node's services on the peer port, from `proto/cairn/peer/v1`.
#![allow(missing_docs, clippy::all, unused_qualifications, reason = "generated code")]

use cairn_api::wire::bounded_codec::ServiceMessage;

include!(concat!(env!("OUT_DIR"), "/cairn.peer.v1.rs"));

impl ServiceMessage for ForwardRequest {}
impl ServiceMessage for ForwardResponse {}
impl ServiceMessage for Timings {}
impl ServiceMessage for HoldRequest {}
impl ServiceMessage for HoldResponse {}
impl ServiceMessage for PauseRequest {}
impl ServiceMessage for DiscoverRequest {}
impl ServiceMessage for DiscoverResponse {}
impl ServiceMessage for JoinRequest {}
impl ServiceMessage for JoinResponse {}
impl ServiceMessage for MemberRequest {}
impl ServiceMessage for EncodedBatch {}
impl ServiceMessage for GroupRequest {}
impl ServiceMessage for GroupResponse {}
