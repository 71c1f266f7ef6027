//! The integration tests of ESP, linked as one program.

mod keys;
mod known_answers;
mod offload;
mod properties;
mod wireshark;
