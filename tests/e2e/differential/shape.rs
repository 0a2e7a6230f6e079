//! Predicates on a differing subexpression and its two results, for the table of known differences.

use crate::differential::{
    blame::{Case, numbers, series},
    client::{Outcome, Point, Points},
    compare::{Aspect, close, same_point, same_points},
};
use std::collections::BTreeMap;

/// Returns the sorted values of all series at each step.
fn by_step(outcome: &Outcome) -> BTreeMap<i64, Vec<Vec<f64>>> {
    let mut steps: BTreeMap<i64, Vec<Vec<f64>>> = BTreeMap::new();
    for (at, point) in series(outcome).iter().flat_map(|(_, points)| points) {
        steps.entry(*at).or_default().push(numbers(point));
    }
    let order = |left: &Vec<f64>, right: &Vec<f64>| {
        let pairs = left.iter().zip(right).map(|(left, right)| left.total_cmp(right));
        pairs.fold(left.len().cmp(&right.len()), |found, next| found.then(next))
    };
    steps.values_mut().for_each(|values| values.sort_by(order));
    steps
}

fn same_numbers(ours: &[f64], theirs: &[f64]) -> bool {
    ours.len() == theirs.len() && ours.iter().zip(theirs).all(|(ours, theirs)| close(*ours, *theirs))
}

fn by_labels(outcome: &Outcome) -> BTreeMap<&str, &Points> {
    let all = series(outcome).iter();
    all.map(|(labels, points)| (labels.as_str(), points)).collect()
}

/// Removes the metric name from a formatted label set.
fn without_name(labels: &str) -> String {
    const NAME: &str = "\"__name__\": String(\"";
    let Some((before, rest)) = labels.split_once(NAME) else {
        return labels.to_owned();
    };
    let rest = rest.split_once("\")").map_or(rest, |(_, rest)| rest);
    format!("{before}{}", rest.trim_start_matches(", "))
}

pub(crate) fn outer_operators(part: &str) -> Vec<&str> {
    const OPERATORS: [&str; 19] = [
        "+", "-", "*", "/", "%", "^", "==", "!=", "<", "<=", ">", ">=", "and", "or", "unless", "atan2", "bitand",
        "bitor", "bitxor",
    ];
    let (mut depth, mut quoted, mut escaped, mut begin) = (0, false, false, 0);
    let mut outer = Vec::new();
    for (at, c) in part.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            _ if quoted => {}
            '(' | '[' | '{' => {
                if depth == 0 {
                    outer.push(&part[begin..at]);
                }
                depth += 1;
            }
            ')' | ']' | '}' => {
                depth -= 1;
                begin = at + 1;
            }
            _ => {}
        }
    }
    outer.push(part.get(begin..).unwrap_or_default());
    let words = outer.into_iter().flat_map(|text| text.split(' '));
    words.filter(|word| OPERATORS.contains(word)).collect()
}

impl Case {
    /// Returns whether the subexpression is a single call of this function or aggregation.
    pub(crate) fn is_call(&self, name: &str) -> bool {
        let part = self.part.trim_start_matches('(');
        part.strip_prefix(name)
            .is_some_and(|rest| [" ", "("].iter().any(|next| rest.starts_with(next)))
            && self.operators().is_empty()
    }

    pub(crate) fn aspect(&self) -> Aspect {
        self.difference.aspect
    }

    pub(crate) fn detail(&self) -> &str {
        &self.difference.detail
    }

    /// Returns whether the annotation in which the two results differ is present in both once `normalize` is applied to
    /// all annotations.
    pub(crate) fn same_annotation(&self, normalize: fn(&str) -> Option<String>) -> bool {
        let note = self.detail().split_once(": ").and_then(|(_, note)| normalize(note));
        let has_note = |outcome: &Outcome| match outcome {
            Outcome::Success { warnings, infos, .. } => warnings.iter().chain(infos).any(|own| normalize(own) == note),
            Outcome::Failure { .. } => false,
        };
        note.is_some() && has_note(&self.ours) && has_note(&self.theirs)
    }

    /// Returns the subexpression's top-level operators, outside brackets and strings, in order.
    pub(crate) fn operators(&self) -> Vec<&str> {
        outer_operators(&self.part)
    }

    /// Whether both sides have the same number of values at every step.
    pub(crate) fn same_counts(&self) -> bool {
        let counts = |outcome| -> Vec<(i64, usize)> {
            let steps = by_step(outcome).into_iter();
            steps.map(|(at, values)| (at, values.len())).collect()
        };
        counts(&self.ours) == counts(&self.theirs)
    }

    /// Whether both sides have the same values at every step, ignoring which series they belong to.
    pub(crate) fn same_values(&self) -> bool {
        let (ours, theirs) = (by_step(&self.ours), by_step(&self.theirs));
        ours.len() == theirs.len()
            && ours.iter().zip(&theirs).all(|((at, ours), (their_at, theirs))| {
                at == their_at
                    && ours.len() == theirs.len()
                    && ours.iter().zip(theirs).all(|(ours, theirs)| same_numbers(ours, theirs))
            })
    }

    /// Whether the peer's result is a subset of Narthex's series and points.
    pub(crate) fn theirs_are_some_of_ours(&self) -> bool {
        let ours = by_labels(&self.ours);
        series(&self.theirs).iter().all(|(labels, theirs)| {
            let ours = ours.get(labels.as_str()).copied();
            let has = |(at, point): &(i64, Point)| {
                let found = ours.and_then(|ours| ours.iter().find(|(time, _)| time == at));
                found.is_some_and(|(_, ours)| same_point(ours, point))
            };
            theirs.iter().all(has)
        })
    }

    /// Whether the sum over all series is the same at each step.
    pub(crate) fn same_totals(&self) -> bool {
        let totals = |outcome| -> Vec<(i64, f64)> {
            let steps = by_step(outcome).into_iter();
            steps.map(|(at, values)| (at, values.iter().flatten().sum())).collect()
        };
        totals(&self.ours) == totals(&self.theirs)
    }

    /// Whether the first point of each series is the same on both sides.
    pub(crate) fn same_at_first(&self) -> bool {
        let theirs = by_labels(&self.theirs);
        let first = |points: &Points| points.first().cloned();
        series(&self.ours).iter().all(|(labels, ours)| {
            let theirs = theirs.get(labels.as_str()).and_then(|theirs| first(theirs));
            matches!((first(ours), theirs), (Some(ours), Some(theirs)) if ours.0 == theirs.0 && same_point(&ours.1, &theirs.1))
        })
    }

    /// Whether the results match except for series whose labels contain `words`.
    pub(crate) fn differs_only_in(&self, words: &str) -> bool {
        let (ours, theirs) = (by_labels(&self.ours), by_labels(&self.theirs));
        let without = |all: &BTreeMap<&str, &Points>| all.keys().filter(|labels| !labels.contains(words)).count();
        let has = |(labels, ours): (&&str, &&Points)| {
            labels.contains(words) || theirs.get(labels).is_some_and(|theirs| same_points(ours, theirs))
        };
        !ours.is_empty() && without(&ours) == without(&theirs) && ours.iter().all(has)
    }

    /// Whether the results match except for metric names.
    pub(crate) fn same_but_names(&self) -> bool {
        let nameless = |outcome| {
            let mut all: Vec<(String, Points)> = series(outcome)
                .iter()
                .map(|(labels, points)| (without_name(labels), points.clone()))
                .collect();
            all.sort_by(|left, right| left.0.cmp(&right.0));
            all
        };
        let (ours, theirs) = (nameless(&self.ours), nameless(&self.theirs));
        ours.len() == theirs.len()
            && ours
                .iter()
                .zip(&theirs)
                .all(|(ours, theirs)| ours.0 == theirs.0 && same_points(&ours.1, &theirs.1))
    }

    /// Whether `holds` is true for every pair of differing points. False if a series or point exists on only one side.
    pub(crate) fn points_differ_by(&self, holds: impl Fn(&Point, &Point) -> bool) -> bool {
        let theirs = by_labels(&self.theirs);
        let agree = |(ours, theirs): (&(i64, Point), &(i64, Point))| {
            ours.0 == theirs.0 && (same_point(&ours.1, &theirs.1) || holds(&ours.1, &theirs.1))
        };
        theirs.len() == series(&self.ours).len()
            && series(&self.ours).iter().all(|(labels, ours)| {
                let theirs = theirs.get(labels.as_str());
                theirs.is_some_and(|theirs| ours.len() == theirs.len() && ours.iter().zip(*theirs).all(agree))
            })
    }

    /// Whether the values differ by no more than the rounding error of their inputs, as in sums that nearly cancel.
    pub(crate) fn within_last_bits(&self) -> bool {
        // Give up above this magnitude, because with huge inputs any difference would be within the rounding error.
        const MAGNITUDE_MAX: f64 = 1e15;
        let bits = 1e-12 * self.magnitude;
        let within_error = |(ours, theirs): (&f64, &f64)| (ours - theirs).abs() <= bits || close(*ours, *theirs);
        self.magnitude < MAGNITUDE_MAX
            && self.points_differ_by(|ours, theirs| {
                let (ours, theirs) = (numbers(ours), numbers(theirs));
                ours.len() == theirs.len() && ours.iter().zip(&theirs).all(within_error)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_operators_are_found_outside_brackets_and_strings_only() {
        for (part, expected) in [
            ("sum by (job) (a + b)", &[][..]),
            ("a{x=\" ) - \\\" + \"} * on (job) (b - c) ^ 2 % 4", &["*", "^", "%"]),
            ("rate(a[5m] offset -2m) unless b", &["unless"]),
            ("-(a)", &["-"]),
        ] {
            assert_eq!(outer_operators(part), expected, "{part}");
        }
    }
}
