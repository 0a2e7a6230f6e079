//! Labels of this process's own metrics.

/// Makes `text` fit for a label. The encoder of metrics does not escape.
pub(crate) fn label_value(text: &str) -> String {
    text.replace(['"', '\\', '\n'], "_")
}
