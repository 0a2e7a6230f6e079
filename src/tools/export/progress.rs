//! Progress displays. They appear only if standard error is a terminal, and are cleared when dropped.

use indicatif::{ProgressBar, ProgressStyle};

/// Returns a display for work of unknown size.
pub(super) fn counter(template: &str) -> ProgressBar {
    ProgressBar::no_length().with_style(ProgressStyle::with_template(template).expect("the template is valid"))
}

/// Returns the bar for writing the output.
pub(super) fn bar(total: u64) -> ProgressBar {
    let bar = counter("writing {wide_bar} {percent}%, {msg} samples, {eta} left");
    bar.set_length(total);
    bar
}
