//! What all calls between nodes share: their errors, and the order in which managers are tried.

use mesh_raft::ProposeError;

pub(crate) use crate::rpc::session::candidates;
use crate::rpc::{RpcError, RpcErrorKind};

pub(crate) fn unavailable(message: impl std::fmt::Display) -> RpcError {
    RpcError::new(RpcErrorKind::Unavailable, message)
}

pub(crate) fn denied(message: impl std::fmt::Display) -> RpcError {
    RpcError::new(RpcErrorKind::Denied, message)
}

pub(crate) fn proposal_error(error: &ProposeError) -> RpcError {
    let kind = match error {
        ProposeError::Rejected(_) | ProposeError::TooLarge { .. } => RpcErrorKind::Invalid,
        ProposeError::NoLeader
        | ProposeError::NotWritable(_)
        | ProposeError::Behind { .. }
        | ProposeError::Stopped(_) => RpcErrorKind::Unavailable,
    };
    RpcError::new(kind, error)
}
