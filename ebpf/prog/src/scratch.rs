//! Per-CPU storage for data that does not fit on the BPF stack, which has only 512 bytes for a
//! whole call chain.
//!
//! Normally a CPU runs one BPF program at a time. tc hooks run with bottom halves disabled, even at
//! egress. A redirect happens only after the program has returned, and a packet that a program
//! clones to its own node waits in the backlog. But a real-time kernel may preempt a program, and
//! older kernels may interrupt `BPF_PROG_TEST_RUN`. So each CPU has several slots, and a program
//! claims a free one.
//!
//! A slot is not cleared between uses. It must hold no pointers, because the verifier would forget
//! what they point to.

use core::{
    intrinsics::{AtomicOrdering::SeqCst, atomic_or},
    ops::{Deref, DerefMut},
};

use aya_ebpf::maps::PerCpuArray;

/// The one entry of a scratch map: a slot for the running program, and three for preempted ones.
/// All zeros must be a valid `T`.
#[repr(C)]
pub struct Slots<T> {
    values: [T; 4],
    /// 1 for each slot that is in use.
    taken: [u8; 4],
}

/// A slot that belongs to this program until it is dropped.
pub struct Claim<T> {
    value: *mut T,
    taken: *mut u8,
}

/// Takes the first free slot of this CPU.
#[inline(always)]
pub fn claim<T>(map: &PerCpuArray<Slots<T>>) -> Option<Claim<T>> {
    take::<T, false>(map)
}

/// Like [`claim`], but takes the slot atomically, so that preemption can never make two BPF
/// programs share it. Encryption needs this guarantee: with a shared slot, one program could send
/// the other's clear text.
#[inline(always)]
pub fn claim_atomically<T>(map: &PerCpuArray<Slots<T>>) -> Option<Claim<T>> {
    const { assert!(align_of::<T>() >= align_of::<u32>()) };
    take::<T, true>(map)
}

#[inline(always)]
fn take<T, const ATOMIC: bool>(map: &PerCpuArray<Slots<T>>) -> Option<Claim<T>> {
    let slots = map.get_ptr_mut(0)?;
    // SAFETY: the entry lives as long as the map, no other CPU uses it, and the index is below 4.
    // The `taken` flags have `T`'s alignment.
    //
    // Without `ATOMIC`, a flag is tested and set in separate steps, because an atomic operation
    // would slow every packet. Another program may interrupt between the steps and take the same
    // slot. It frees the slot before this program resumes, unless it is itself preempted.
    unsafe {
        let marks = (&raw mut (*slots).taken).cast::<u8>();
        let is_taken = |index| usize::from(marks.add(index).read_volatile());
        // Find the first free slot without branching, or the verifier would walk the rest of the
        // program once per slot.
        let one = is_taken(0);
        let two = one & is_taken(1);
        let three = two & is_taken(2);
        if three & is_taken(3) != 0 {
            return None;
        }
        let index = (one + two + three) % 4;
        let taken = marks.add(index);
        if ATOMIC {
            let mark = 1_u32.wrapping_shl((index as u32) << 3).to_le();
            if atomic_or::<u32, u32, { SeqCst }>(marks.cast(), mark) & mark != 0 {
                return None;
            }
        } else {
            taken.write_volatile(1);
        }
        Some(Claim { value: (&raw mut (*slots).values).cast::<T>().add(index), taken })
    }
}

impl<T> Deref for Claim<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        // SAFETY: the slot is taken, so nobody else uses it.
        unsafe { &*self.value }
    }
}

impl<T> DerefMut for Claim<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: the slot is taken, so nobody else uses it.
        unsafe { &mut *self.value }
    }
}

impl<T> Drop for Claim<T> {
    #[inline(always)]
    fn drop(&mut self) {
        // SAFETY: this claim still owns the slot and its flag.
        unsafe { self.taken.write_volatile(0) };
    }
}
