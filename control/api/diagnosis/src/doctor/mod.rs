//! Plans the doctor's checks, and evaluates their results. [`cluster`] checks the whole cluster,
//! [`service`] checks one service, and [`ports`] and [`tasks`] are used in both cases. [`causes`]
//! marks failures that are only consequences of another failure.

pub mod aliases;
pub mod balance;
pub mod causes;
pub mod changes;
pub mod cluster;
pub mod echoes;
mod endings;
mod error_lines;
pub mod finding;
mod layer2;
pub mod listen;
pub mod load;
pub mod logs;
mod machine;
pub mod measured;
pub mod neighbours;
mod paths;
pub mod plan;
mod policy;
pub mod ports;
mod responses;
pub mod results;
mod routed;
pub mod service;
pub mod state;
pub mod symptoms;
pub mod tasks;
pub mod tcp;
