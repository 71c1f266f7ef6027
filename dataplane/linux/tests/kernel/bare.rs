//! Loads tc programs from bare instructions, which no library does.

#![expect(unsafe_code, reason = "these are raw system calls")]

use std::{
    io,
    os::fd::{FromRawFd, OwnedFd},
};

/// Two adjacent fields of 32 bits in `union bpf_attr`.
pub(crate) fn pair(low: u32, high: u32) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

/// Calls `bpf`. What `attr` points to must outlive the call.
pub(crate) fn call(command: libc::c_int, attr: &mut [u64]) -> io::Result<i32> {
    let len = size_of_val(attr);
    // SAFETY: the attribute has this length, and its pointers outlive the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_mut_ptr(), len) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}

/// Like [`call`], for a command that returns a descriptor.
pub(crate) fn create(command: libc::c_int, attr: &mut [u64]) -> io::Result<OwnedFd> {
    // SAFETY: the descriptor is new.
    call(command, attr).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Loads a program whose name has up to eight bytes.
pub(crate) fn load(name: &str, code: &[u64]) -> OwnedFd {
    let name = name.bytes().rev().fold(0, |word, byte| word << 8 | u64::from(byte));
    let (prog_load, sched_cls, licence) = (5, 3, c"GPL".as_ptr() as u64);
    let kind = pair(sched_cls, code.len() as u32);
    create(prog_load, &mut [kind, code.as_ptr() as u64, licence, 0, 0, 0, name, 0]).unwrap()
}
