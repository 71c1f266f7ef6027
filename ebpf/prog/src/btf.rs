//! Keeps the object's BTF the same in every build.
//!
//! A struct that is only reached through a pointer in another struct becomes a forward declaration.
//! LLVM orders those by their addresses in its own memory, which differ between runs. A struct that
//! is a function's argument is described in full, at a fixed place.

use aya_ebpf::bindings::{bpf_flow_keys, bpf_sock};

/// Names the structs that `__sk_buff` points to. No program calls this, so it is never loaded.
#[unsafe(no_mangle)]
extern "C" fn described_types(_keys: *mut bpf_flow_keys, _socket: *mut bpf_sock) -> u32 {
    0
}
