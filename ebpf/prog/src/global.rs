//! Functions that the verifier checks once for each program, and not again at every call.
//!
//! An exported function is *global* in the object's BTF. The verifier then checks it for any
//! arguments, and assumes nothing about its result. That saves most of its work on the long
//! functions which many paths call. The arguments must be numbers, the context, or pointers to
//! plain memory, and such a pointer may be null as far as the verifier knows.
//!
//! Linux 6.1 does not accept such a pointer as a map key, so these functions copy their keys first.
//! It also does not notice when they resize the packet, so callers must reread the headers.

use mesh_ebpf_abi::FlowKey;
use mesh_ebpf_core::family::{Address, V6};

use crate::packet::opaque;

/// Converts a pointer argument to a reference, with the null check that the verifier requires.
///
/// # Safety
/// `at` must be null, or valid and not used otherwise during the call.
#[inline(always)]
pub unsafe fn argument<'a, T>(at: *mut T) -> Option<&'a mut T> {
    // Without `opaque`, the compiler would see that no caller passes null, and remove the check.
    // SAFETY: guaranteed by the caller.
    unsafe { (opaque(at as usize) as *mut T).as_mut() }
}

/// A copy of a key, made without `memmove`.
#[inline(always)]
pub fn copy(key: &FlowKey) -> FlowKey {
    FlowKey { src: V6::narrow(key.src).wide(), dst: V6::narrow(key.dst).wide(), ..*key }
}

/// Defines two BPF global functions, for IPv4 and IPv6, and a generic wrapper that calls the right
/// one.
///
/// `$body` is the generic implementation, and must return 0 on failure. Its arguments are the
/// context, then any references, then any integers. The references' types may use `A` for the
/// address family.
macro_rules! global {
    (
        $(#[$doc:meta])*
        $vis:vis fn $name:ident(
            ctx $(, $reference:ident: &mut $ty:ty)* $(; $($number:ident: $int:ty),*)?
        )
        = $body:ident as $v4:ident, $v6:ident
    ) => {
        $(#[$doc])*
        #[inline(always)]
        $vis fn $name<A: $crate::ip::Family>(
            ctx: &TcContext, $($reference: &mut $ty,)* $($($number: $int),*)?
        ) -> u32 {
            let skb = ctx.skb.skb;
            if A::IS_V6 {
                global!(
                    @one $v6, mesh_ebpf_core::family::V6, $body,
                    ($($reference: $ty),*), ($($($number: $int),*)?)
                );
                $v6(skb, $((&raw mut *$reference).cast(),)* $($($number),*)?)
            } else {
                global!(@one $v4, u32, $body, ($($reference: $ty),*), ($($($number: $int),*)?));
                $v4(skb, $((&raw mut *$reference).cast(),)* $($($number),*)?)
            }
        }
    };
    (
        @one $name:ident, $family:ty, $body:ident,
        ($($reference:ident: $ty:ty),*), ($($number:ident: $int:ty),*)
    ) => {
        use aya_ebpf::bindings::__sk_buff;

        type A = $family;

        #[inline(never)]
        #[unsafe(no_mangle)]
        extern "C" fn $name(
            skb: *mut __sk_buff, $($reference: *mut $ty,)* $($number: $int),*
        ) -> u32 {
            // SAFETY: the only caller has made the pointers from exclusive references.
            $(let Some($reference) = (unsafe { $crate::global::argument($reference) }) else {
                return 0;
            };)*
            // Make `skb` look used even if the body ignores it. Otherwise the compiler would
            // not set that argument in callers, and the verifier, which expects the context
            // there, would reject the call.
            let skb = $crate::packet::opaque(skb as usize) as *mut __sk_buff;
            $body::<A>(&TcContext::new(skb), $($reference,)* $($number),*)
        }
    };
}
pub(crate) use global;
