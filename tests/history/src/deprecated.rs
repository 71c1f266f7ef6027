//! Former names of exported items.

#[doc(hidden)]
#[deprecated(note = "use `SeededRng`")]
pub type Dice = crate::SeededRng;
