//! The exemplars at the end of a sample line.

use super::{LABELS_MAX, Label, Numbers, Written, labels, numbers, pairs, seconds};
use crate::{
    sink::{EXEMPLARS_MAX, Sink},
    text::{skip_blanks, split_at_first},
};
use model::time::Timestamp;

pub(super) struct Exemplar<'a> {
    labels: Vec<Label<'a>>,
    value: f64,
    at: Timestamp,
}

impl Exemplar<'_> {
    /// The value that selects the exemplar's classic bucket. NaN belongs to the last one.
    pub(super) fn rank(&self) -> f64 {
        if self.value.is_nan() { f64::INFINITY } else { self.value }
    }
}

/// Parses the text after a line's first `#`. Exemplars beyond the limits are left out.
pub(super) fn read(mut text: &[u8]) -> Result<Vec<Exemplar<'_>>, String> {
    let (mut all, mut label_count) = (Vec::new(), 0);
    loop {
        let (exemplar, rest) = first(text).map_err(|cause| format!("invalid exemplar: {cause}"))?;
        label_count += exemplar.labels.len();
        all.push(exemplar);
        match rest.get(1..) {
            Some(more) if all.len() < EXEMPLARS_MAX && label_count < LABELS_MAX => text = more,
            _ => return Ok(all),
        }
    }
}

/// Parses one exemplar, and returns the text from the next `#` on.
fn first(text: &[u8]) -> Result<(Exemplar<'_>, &[u8]), String> {
    let text = skip_blanks(text);
    if !text.starts_with(b"{") {
        return Err("expected {labels} after \"#\"; a comment needs a line of its own".to_owned());
    }
    let (labels, rest) = labels(text)?;
    let (own, rest) = split_at_first(rest, |byte| byte == b'#');
    let Numbers {
        value: Written::Float(value),
        time,
        start: None,
    } = numbers(own)?
    else {
        return Err("expected only a number and a timestamp after its labels".to_owned());
    };
    let at = if time.is_empty() { 0 } else { seconds(time)? };
    Ok((Exemplar { labels, value, at }, rest))
}

/// Adds exemplars to the sink's next sample, oldest first.
pub(super) fn add(exemplars: &mut [Exemplar<'_>], sink: &mut impl Sink) {
    exemplars.sort_by_key(|exemplar| exemplar.at);
    for exemplar in exemplars {
        sink.exemplar(&pairs(&exemplar.labels), exemplar.value, exemplar.at);
    }
}
