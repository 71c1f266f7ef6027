//! Deprecated aliases of renamed items.

#[doc(hidden)]
#[deprecated(note = "use `update_process_metrics`")]
pub fn look_at_process() {
    crate::update_process_metrics();
}
