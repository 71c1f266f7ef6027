//! Former names of exported items.

use crate::{CONFIG_ENCRYPTED_DEVICE, ENCRYPTED_VXLAN_PORT, EP_ENCRYPTED, list};

#[doc(hidden)]
#[deprecated(note = "use `CONFIG_ENCRYPTED_DEVICE`")]
pub const CONFIG_SEALED_DEVICE: u32 = CONFIG_ENCRYPTED_DEVICE;

#[doc(hidden)]
#[deprecated(note = "use `EP_ENCRYPTED`")]
pub const EP_SEALED: u32 = EP_ENCRYPTED;

#[doc(hidden)]
#[deprecated(note = "use `ENCRYPTED_VXLAN_PORT`")]
pub const SEALED_PORT: u16 = ENCRYPTED_VXLAN_PORT;

#[doc(hidden)]
#[deprecated(note = "use `list::VNI`")]
pub const RING_VNI: u32 = list::VNI;

#[doc(hidden)]
#[deprecated(note = "the limit is now `list::MAX`")]
pub const RING_MAX: usize = 128;
