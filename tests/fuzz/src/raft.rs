//! Targets for the messages between Raft replicas. The seeds are built in the consensus crate,
//! because the encoder is private.

pub use pacsvault_consensus::fuzzing::{
    request as raft_request, request_seeds, response as raft_response, response_seeds,
};
