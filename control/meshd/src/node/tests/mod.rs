//! Tests that need several groups of the node.

mod frozen;
