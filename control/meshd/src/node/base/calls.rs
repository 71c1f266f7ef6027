//! What all calls between nodes share: their errors, and the order in which managers are tried.

use std::net::SocketAddr;

use mesh_raft::ProposeError;
use mesh_types::NodeId;

use crate::rpc::{RpcError, RpcErrorKind, messages::ManagerAddress};

pub(crate) fn unavailable(message: impl std::fmt::Display) -> RpcError {
    RpcError::new(RpcErrorKind::Unavailable, message)
}

pub(crate) fn denied(message: impl std::fmt::Display) -> RpcError {
    RpcError::new(RpcErrorKind::Denied, message)
}

pub(crate) fn proposal_error(error: &ProposeError) -> RpcError {
    let kind = match error {
        ProposeError::Rejected(_) | ProposeError::TooLarge { .. } => RpcErrorKind::Invalid,
        ProposeError::NoLeader | ProposeError::Behind { .. } | ProposeError::Stopped(_) => {
            RpcErrorKind::Unavailable
        }
    };
    RpcError::new(kind, error)
}

/// Orders the managers to try. This node comes first if it is a manager. The order of the rest
/// differs between nodes, which spreads the workers across the managers.
pub(crate) fn candidates(managers: &[ManagerAddress], node: NodeId) -> Vec<SocketAddr> {
    let mut managers = managers.to_vec();
    let spread = |m: &ManagerAddress| m.node.bits() ^ node.bits();
    managers.sort_by_key(|m| (m.node != node, spread(m)));
    managers.into_iter().map(|m| m.address).collect()
}
