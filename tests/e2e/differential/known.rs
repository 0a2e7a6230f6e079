//! Accepted differences: changes between an older Prometheus and 3.17, bugs in 3.17, and unspecified behaviour. Each
//! entry examines the smallest subexpression that shows the difference and how its results differ. Any other difference
//! fails the test.

use crate::differential::{
    blame::Case,
    client::{Outcome, Point},
    compare::Aspect,
    shape::outer_operators,
};

/// An accepted difference and the predicate that recognises it.
pub(crate) struct Known {
    pub(crate) reason: &'static str,
    /// The peer version that it applies to; `None` for all.
    peer: Option<&'static str>,
    applies: fn(&Case) -> bool,
}

/// The version of Debian's Prometheus.
pub(crate) const OLD: &str = "2.42";
/// The version of the Prometheus 3 peer.
pub(crate) const NEW: &str = "3.17";

/// Returns the reason for a difference, if it is a known one.
pub(crate) fn reason(peer: &str, case: &Case) -> Option<&'static str> {
    let known = KNOWN.iter().filter(|known| known.peer.is_none_or(|name| name == peer));
    known
        .into_iter()
        .find(|known| (known.applies)(case))
        .map(|known| known.reason)
}

/// Returns whether the query calls a function or aggregation with exactly this name.
pub(crate) fn calls(query: &str, name: &str) -> bool {
    query.match_indices(name).any(|(at, _)| {
        let before = query[..at].chars().next_back();
        let after = query[at + name.len()..].trim_start();
        before.is_none_or(|c| !c.is_alphanumeric() && c != '_')
            && ["(", "by", "without"].iter().any(|start| after.starts_with(start))
    })
}

const KNOWN: &[Known] = &[
    Known {
        reason: "limitk takes the first series in the order of storage, which is nobody's business",
        peer: None,
        applies: |case| case.is_call("limitk") && case.same_counts(),
    },
    Known {
        reason: "which of equal values topk and bottomk take is open",
        peer: None,
        applies: |case| (case.is_call("topk") || case.is_call("bottomk")) && case.same_values(),
    },
    Known {
        reason: "numbers differ by the last bits of those that they were made of",
        peer: None,
        applies: |case| case.aspect() == Aspect::Value && case.within_last_bits(),
    },
    Known {
        reason: "2.42 sees ambiguous matches only if the comparison lets two of them pass",
        peer: Some(OLD),
        applies: |case| {
            let failures = [Aspect::Refusal, Aspect::ErrorClass, Aspect::ErrorText];
            failures.contains(&case.aspect()) && case.detail().contains("multiple matches for labels")
        },
    },
    Known {
        reason: "3.17 miscounts the samples that it fixed for monotonicity: the count doubles at each step",
        peer: Some(NEW),
        applies: |case| {
            case.same_annotation(|note| {
                let (before, rest) = note.split_once(", over ")?;
                Some([before, rest.split_once(" samples ")?.1].concat())
            })
        },
    },
    Known {
        reason: "3.17 does not notice that negation gives a float and a histogram the same labels",
        peer: Some(NEW),
        applies: |case| {
            let mixes_types = ["native_", "custom_", "mixed"]
                .iter()
                .any(|name| case.part.contains(name));
            let we_refuse = matches!(&case.ours, Outcome::Failure { text, .. } if text.ends_with("the same labelset"));
            case.part.starts_with('-') && case.part.contains("|up") && mixes_types && we_refuse
        },
    },
    Known {
        reason: "3.17 returns nothing for predict_linear of a subquery with @",
        peer: Some(NEW),
        applies: |case| {
            let is_empty = matches!(&case.theirs, Outcome::Success { series, .. } if series.is_empty());
            case.is_call("predict_linear") && case.part.contains(':') && case.part.contains(" @ ") && is_empty
        },
    },
    Known {
        reason: "2.42 reads no numbers with underscores",
        peer: Some(OLD),
        applies: |case| case.part.contains("1_0") && case.detail().contains("bad number or duration syntax: \"1\""),
    },
    Known {
        reason: "atan2 kept the name in 2.42",
        peer: Some(OLD),
        applies: |case| case.operators().contains(&"atan2") && case.same_but_names(),
    },
    Known {
        reason: "2.42 finds a spread of 0 or NaN where there is none and where values overflow",
        peer: Some(OLD),
        applies: |case| {
            let spreads = ["stdvar", "stddev", "stdvar_over_time", "stddev_over_time"];
            let odd = |point: &Point| matches!(point, Point::Float(value) if !value.is_finite());
            spreads.iter().any(|name| case.is_call(name)) && case.points_differ_by(|ours, _| odd(ours))
        },
    },
    Known {
        reason: "2.42 extrapolates rates to zero before it looks at gaps",
        peer: Some(OLD),
        applies: |case| {
            // The peer extrapolates further by at most one sample interval, so its value is at most 1.4 times ours.
            let further = |ours: &Point, theirs: &Point| match (ours, theirs) {
                (Point::Float(ours), Point::Float(theirs)) => ours < theirs && *theirs <= 1.4 * ours,
                _ => false,
            };
            (case.is_call("rate") || case.is_call("increase")) && case.points_differ_by(further)
        },
    },
    Known {
        reason: "2.42 takes fractions of native histograms only",
        peer: Some(OLD),
        applies: |case| case.is_call("histogram_fraction") && case.theirs_are_some_of_ours(),
    },
    Known {
        reason: "peers forget the offset of a selector with @ inside timestamp()",
        peer: None,
        applies: |case| {
            // Treat a selector in parentheses as a selector too, provided that they contain no call or operator.
            let is_selector = |text: &str| {
                let text = text.replace("@ start()", "@ 0").replace("@ end()", "@ 0");
                let bare = text.trim_matches(['(', ')']);
                !bare.starts_with(['-', '+']) && !bare.contains('(') && outer_operators(bare).is_empty()
            };
            let is_timestamp_of_selector =
                case.is_call("timestamp") && case.inner.len() == 1 && is_selector(&case.inner[0]);
            is_timestamp_of_selector
                && case.part.contains(" @ ")
                && case.part.contains(" offset ")
                && case.aspect() == Aspect::Value
        },
    },
    Known {
        reason: "count_values tells the last bits, which depend on the order of addition",
        peer: None,
        applies: |case| case.is_call("count_values") && case.rough && case.same_totals(),
    },
    Known {
        reason: "atan2 kept the name in 2.42, so that more series were distinct",
        peer: Some(OLD),
        applies: |case| {
            let texts = [
                "only we refuse: execution: multiple matches",
                "metrics with the same labelset",
            ];
            case.operators().contains(&"atan2") && texts.iter().any(|text| case.detail().contains(text))
        },
    },
    Known {
        reason: "in 2.42, the window of predict_linear leaves the time that @ says with every step",
        peer: Some(OLD),
        applies: |case| case.is_call("predict_linear") && case.part.contains(" @ ") && case.same_at_first(),
    },
    Known {
        reason: "2.42 takes no names in UTF-8",
        peer: Some(OLD),
        applies: |case| case.aspect() == Aspect::Refusal && case.detail().contains("invalid destination label name"),
    },
    Known {
        reason: "the dot of a regular expression does not match a line break in 2.42",
        peer: Some(OLD),
        applies: |case| case.differs_only_in("line\\nbreak"),
    },
    Known {
        reason: "2.42 takes no duration for a number",
        peer: Some(OLD),
        applies: |case| case.detail().contains("parse error: unexpected duration"),
    },
    Known {
        reason: "an index that sorts the matchers of a query in place changes what absent() sees of them",
        peer: None,
        applies: |case| {
            let absent = case.is_call("absent") || case.is_call("absent_over_time");
            absent && ["!=", "!~", "=~"].iter().any(|op| case.part.contains(op)) && case.same_values()
        },
    },
];
