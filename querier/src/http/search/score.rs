//! Scores how well a name matches the search terms.

use super::expression::Expression;

/// The number of bytes of a name used for the Jaro-Winkler similarity, whose cost is quadratic.
const COMPARED_BYTES_MAX: usize = 256;

/// The most start positions tried for a subsequence.
const BEGINNINGS_MAX: usize = 64;

/// What is searched for, and how closely a name must match a term.
pub(super) struct SearchTerms {
    /// `None` if every name matches. It is in lower case unless `case_sensitive` is set.
    pub(super) expression: Option<Expression>,
    pub(super) case_sensitive: bool,
    pub(super) algorithm: Algorithm,
    /// The minimum score of a fuzzy match, from 0 to 1.
    pub(super) score_min: f64,
}

/// The similarity measure. With either, a name that starts with the term has the score 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Algorithm {
    /// The name contains the term's characters in order; fewer runs score higher.
    Subsequence,
    /// The name contains the term or, with a minimum score, differs from it in a few characters.
    JaroWinkler,
}

impl SearchTerms {
    /// Returns the score of `name`, from 0 to 1; `None` if it does not match.
    pub(super) fn score(&self, name: &str) -> Option<f64> {
        let Some(expression) = &self.expression else {
            return Some(1.0);
        };
        let lower = (!self.case_sensitive).then(|| name.to_lowercase());
        let name = lower.as_deref().unwrap_or(name);
        expression.score(name, &|term| self.score_of(term, name))
    }

    fn score_of(&self, term: &str, name: &str) -> Option<f64> {
        let length = |text: &str| text.chars().count() as f64;
        let score = match (self.algorithm, name.find(term)) {
            (_, Some(0)) => 1.0,
            (Algorithm::Subsequence, _) => subsequence(term, name)?,
            (Algorithm::JaroWinkler, Some(at)) => {
                return Some(1.0 - 0.9 * length(&name[..at]) / (length(name) - length(term)));
            }
            (Algorithm::JaroWinkler, None) if self.score_min == 0.0 => return None,
            (Algorithm::JaroWinkler, None) => {
                let jaro = strsim::jaro(term, &name[..name.floor_char_boundary(COMPARED_BYTES_MAX)]);
                let prefix = term.chars().zip(name.chars()).take(4).take_while(|(a, b)| a == b);
                jaro + 0.1 * prefix.count() as f64 * (1.0 - jaro)
            }
        };
        (score > 0.0 && score >= self.score_min).then_some(score)
    }
}

/// Returns the best score of `term` as a subsequence of `name`, which is below that of a prefix.
///
/// Each run of adjacent characters earns the square of its length. Each skipped character costs its share of the name,
/// and half of that after the last run.
fn subsequence(term: &str, name: &str) -> Option<f64> {
    let beginnings = name.match_indices(term.chars().next()?).take(BEGINNINGS_MAX);
    let scores = beginnings.map_while(|(start, _)| {
        let (mut wanted, mut run, mut squares) = (term.chars().peekable(), 0.0, 0.0);
        let (last, _) = name[start..].char_indices().find(|(_, letter)| {
            run = if wanted.next_if_eq(letter).is_some() {
                run + 1.0
            } else {
                0.0
            };
            squares += f64::max(2.0 * run - 1.0, 0.0);
            wanted.peek().is_none()
        })?;
        let [all, matched, rest] = [name, term, &name[start + last..]].map(|text| text.chars().count() as f64);
        let skipped = all - matched - (rest - 1.0) / 2.0;
        Some((squares - skipped / all) / (matched * matched) * 0.999)
    });
    scores.reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn score(term: &str, (algorithm, score_min): (Algorithm, f64), name: &str) -> Option<f64> {
        let expression = Some(Expression::Has(term.to_owned()));
        let terms = SearchTerms {
            expression,
            case_sensitive: false,
            algorithm,
            score_min,
        };
        terms.score(name)
    }

    #[test]
    fn prefixes_rank_before_substrings_and_scattered_matches() {
        let of = |name| score("cpu", (Algorithm::Subsequence, 0.0), name);
        assert_eq!(
            [of("CPU"), of("cpu_seconds"), of("memory")],
            [Some(1.0), Some(1.0), None]
        );
        assert_eq!(of("node_cpu"), Some((9.0 - 5.0 / 8.0) / 9.0 * 0.999));
        assert_eq!(of("c_pu__"), Some((5.0 - 2.0 / 6.0) / 9.0 * 0.999));
        assert_eq!(score("cpu", (Algorithm::Subsequence, 0.6), "c_pu__"), None);
    }

    #[test]
    fn jaro_winkler_tolerates_typos_only_with_a_minimum_score() {
        let of = |score_min, name| score("proces_cpu_secnods", (Algorithm::JaroWinkler, score_min), name);
        assert!(of(0.9, "process_cpu_seconds").is_some());
        assert_eq!([of(0.9, "go_goroutines"), of(0.0, "process_cpu_seconds")], [None; 2]);
        assert_eq!(of(0.9, "a_proces_cpu_secnods_b"), Some(0.55));
    }

    #[test]
    fn unicode_and_long_names_get_valid_scores() {
        let long = "ü".repeat(COMPARED_BYTES_MAX);
        for algorithm in [Algorithm::Subsequence, Algorithm::JaroWinkler] {
            for name in ["", "ü", "ÜxÖxÜ", "日-本", "😀", &long, &format!("a{long}")] {
                let score = score("üöü", (algorithm, 0.01), name).unwrap_or_default();
                assert!((0.0..=1.0).contains(&score), "{name}: {score}");
            }
        }
    }
}
