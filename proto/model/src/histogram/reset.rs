//! Counter reset detection for native histograms.

use super::{
    Histogram, ResetHint, Span,
    buckets::{Indexed, bound},
    layout::{Sparse, between, coarser, regrouped, shared_bounds},
};

/// What Narthex 0.5 and Prometheus before 3.17 store for an OTLP zero threshold of 0. A step from it to 0 is an upgrade
/// of the server, and no reset of the counter.
const STORED_FOR_ZERO: f64 = 1e-128;

impl Histogram {
    /// Returns whether both histograms have the same bucket boundaries.
    pub fn has_layout_of(&self, other: &Histogram) -> bool {
        self.schema == other.schema
            && self.zero_threshold == other.zero_threshold
            && self.custom_values == other.custom_values
    }

    /// Returns whether the counter was reset between `previous` and this histogram.
    ///
    /// A `Reset` or `NotReset` hint is trusted. Otherwise, a decrease of any count is a reset, as is any layout change
    /// that a growing counter cannot cause.
    pub fn is_reset_since(&self, previous: &Histogram) -> bool {
        match self.reset_hint {
            ResetHint::Reset => return true,
            ResetHint::NotReset => return false,
            ResetHint::Unknown | ResetHint::Gauge => {}
        }
        if self.count < previous.count || self.uses_custom_buckets() != previous.uses_custom_buckets() {
            return true;
        }
        if self.uses_custom_buckets() {
            return custom_buckets_decreased(previous, self);
        }
        let own = match (previous.zero_threshold, self.zero_threshold) {
            (STORED_FOR_ZERO, 0.0) => STORED_FOR_ZERO,
            (_, own) => own,
        };
        if self.schema > previous.schema || own < previous.zero_threshold {
            return true;
        }
        let (zero_count, threshold) = previous.zero_count_within(own);
        // A new zero threshold that splits a populated bucket of the previous histogram implies a reset.
        if threshold != own || self.zero_count < zero_count {
            return true;
        }
        let side = |spans: &[Span], counts: &[f64], schema: i32| {
            let entries = regrouped(Indexed::new(spans, counts), coarser(schema, self.schema), |a, b| a + b);
            entries
                .into_iter()
                .filter(|&(index, _)| bound(index, self.schema) > own)
                .collect::<Vec<_>>()
        };
        any_bucket_decreased(
            &side(&previous.positive_spans, &previous.positive_buckets, previous.schema),
            &side(&self.positive_spans, &self.positive_buckets, self.schema),
        ) || any_bucket_decreased(
            &side(&previous.negative_spans, &previous.negative_buckets, previous.schema),
            &side(&self.negative_spans, &self.negative_buckets, self.schema),
        )
    }
}

fn custom_buckets_decreased(before: &Histogram, after: &Histogram) -> bool {
    let bounds = shared_bounds(&before.custom_values, &after.custom_values);
    let side = |histogram: &Histogram| -> Sparse<f64> {
        let entries = Indexed::new(&histogram.positive_spans, &histogram.positive_buckets);
        regrouped(entries, between(&histogram.custom_values, &bounds), |a, b| a + b)
    };
    any_bucket_decreased(&side(before), &side(after))
}

/// Returns whether any bucket has a lower count in `after` than in `before`.
fn any_bucket_decreased(before: &[(i64, f64)], after: &[(i64, f64)]) -> bool {
    let mut after = after.iter().peekable();
    before.iter().any(|&(index, count)| {
        while after.next_if(|entry| entry.0 < index).is_some() {}
        match after.next_if(|entry| entry.0 == index) {
            Some(&(_, now)) => now < count,
            None => count != 0.0,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::histogram::CUSTOM_BUCKETS_SCHEMA;

    fn sample(schema: i32, count: f64, offset: i32, counts: &[f64]) -> Histogram {
        Histogram {
            schema,
            count,
            positive_spans: vec![Span {
                offset,
                length: counts.len() as u32,
            }],
            positive_buckets: counts.to_vec(),
            ..Histogram::default()
        }
    }

    fn custom(bounds: &[f64], count: f64, counts: &[f64]) -> Histogram {
        Histogram {
            custom_values: bounds.to_vec(),
            ..sample(CUSTOM_BUCKETS_SCHEMA, count, 0, counts)
        }
    }

    #[test]
    fn decrease_in_any_bucket_is_a_reset() {
        let check = |before: &Histogram, after: &Histogram, expected| {
            assert_eq!(after.is_reset_since(before), expected, "{before:?} then {after:?}");
        };
        let before = sample(1, 4.0, 0, &[1.0, 2.0, 1.0]);
        check(&before, &before, false);
        check(&before, &sample(1, 3.0, 0, &[1.0, 2.0, 1.0]), true);
        check(&before, &sample(1, 5.0, 0, &[1.0, 1.0, 3.0]), true);
        check(&before, &sample(1, 5.0, 1, &[2.0, 3.0]), true);
        check(&before, &sample(1, 5.0, -1, &[0.0, 1.0, 2.0, 1.0, 1.0]), false);
        // A coarser schema is not a reset unless a merged bucket decreased; a finer schema always is.
        check(&before, &sample(0, 5.0, 0, &[1.0, 3.0]), false);
        check(&before, &sample(0, 5.0, 0, &[1.0, 2.0]), true);
        check(&before, &sample(2, 5.0, 0, &[9.0; 9]), true);
        check(&sample(1, 1.0, 0, &[0.0, 1.0]), &sample(1, 1.0, 1, &[1.0]), false);
    }

    #[test]
    fn reset_hints_take_precedence_over_counts() {
        let low = sample(0, 1.0, 0, &[1.0]);
        let high = sample(0, 9.0, 0, &[9.0]);
        assert!(
            Histogram {
                reset_hint: ResetHint::Reset,
                ..high.clone()
            }
            .is_reset_since(&low)
        );
        assert!(
            !Histogram {
                reset_hint: ResetHint::NotReset,
                ..low.clone()
            }
            .is_reset_since(&high)
        );
        assert!(
            Histogram {
                reset_hint: ResetHint::Gauge,
                ..low
            }
            .is_reset_since(&high)
        );
    }

    #[test]
    fn narrower_zero_bucket_is_a_reset_but_a_wider_one_need_not_be() {
        let zero = |threshold, zero_count| Histogram {
            zero_threshold: threshold,
            zero_count,
            ..sample(0, 9.0, 1, &[2.0])
        };
        assert!(!zero(0.5, 1.0).is_reset_since(&zero(0.25, 1.0)));
        assert!(zero(0.25, 1.0).is_reset_since(&zero(0.5, 1.0)));
        assert!(zero(0.0, 1.0).is_reset_since(&zero(2f64.powi(-128), 1.0)));
        assert!(!zero(0.0, 1.0).is_reset_since(&zero(1e-128, 1.0)));
        assert!(!zero(1e-128, 1.0).is_reset_since(&zero(0.0, 1.0)));
        assert!(zero(0.0, 0.0).is_reset_since(&zero(1e-128, 1.0)));
        assert!(
            zero(1.5, 9.0).is_reset_since(&zero(0.5, 1.0)),
            "1.5 cuts the bucket (1,2]"
        );
        assert!(zero(0.5, 0.5).is_reset_since(&zero(0.5, 1.0)));
        assert!(
            !zero(1.5, 1.0).is_reset_since(&zero(1.5, 1.0)),
            "the bucket that both cut has the same rest in both"
        );
        let wide = Histogram {
            positive_spans: vec![],
            positive_buckets: vec![],
            ..zero(2.0, 3.0)
        };
        assert!(!wide.is_reset_since(&zero(0.5, 1.0)));
    }

    #[test]
    fn reset_detection_compares_custom_buckets_at_their_common_bounds() {
        let before = custom(&[2.0, 4.0, 6.0], 15.0, &[1.0, 2.0, 5.0, 7.0]);
        let after = custom(&[2.0, 3.0, 4.0, 6.0], 15.0, &[1.0, 0.0, 1.0, 5.0, 8.0]);
        assert!(after.is_reset_since(&before), "3 observations in (2,4] became 1");
        let after = custom(&[2.0, 3.0, 4.0, 6.0], 16.0, &[1.0, 1.0, 1.0, 5.0, 8.0]);
        assert!(!after.is_reset_since(&before));
        assert!(sample(0, 20.0, 0, &[20.0]).is_reset_since(&before));
    }
}
