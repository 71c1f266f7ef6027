//! Shortens a list for a message.

/// Joins the first few items, and says how many more there are.
pub(crate) fn listed<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    const LISTED_MAX: usize = 6;
    let mut items = items.into_iter();
    let first: Vec<_> = items.by_ref().take(LISTED_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
