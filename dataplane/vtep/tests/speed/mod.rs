//! Targets for rates and short times, which depend on the machine.
//!
//! As tests, these programs only print such figures. As benchmarks they also fail for a missed
//! target: `cargo bench -p mesh-vtep --test netns --test hostile --test relay`.

/// Prints a figure. A benchmark fails unless the figure meets its target.
pub(crate) fn target(is_met: bool, figure: std::fmt::Arguments<'_>) {
    println!("{figure}");

    let is_benchmark = std::env::args().any(|argument| argument == "--bench");
    assert!(is_met || !is_benchmark, "missed its target: {figure}");
}
