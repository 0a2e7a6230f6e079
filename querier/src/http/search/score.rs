//! Scores how well a name matches the search terms.

/// The number of bytes of a name used for fuzzy matching, which is quadratic. Substring matching uses the whole name.
const COMPARED_BYTES_MAX: usize = 256;

/// The most start positions tried for a subsequence.
const BEGINNINGS_MAX: usize = 8;

/// The maximum score penalties for text before and after the match. An equal name ranks first, then names that start
/// with the term.
const BEFORE_PENALTY: f64 = 0.2;
const AFTER_PENALTY: f64 = 0.1;

/// The search terms and how closely a name must match one of them.
pub(super) struct SearchTerms {
    texts: Vec<String>,
    case_sensitive: bool,
    /// The fuzzy matching options; `None` if only substring matches count.
    fuzzy: Option<Fuzzy>,
}

/// The options of fuzzy matching.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fuzzy {
    pub(super) algorithm: Algorithm,
    /// The minimum score, from 0 to 1.
    pub(super) score_min: f64,
}

/// The similarity measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Algorithm {
    /// The name contains the term's characters in order; fewer runs score higher.
    Subsequence,
    /// Jaro-Winkler similarity, which tolerates a few changed or transposed characters and favours a common prefix.
    JaroWinkler,
}

impl SearchTerms {
    /// Creates the search. Empty terms are ignored.
    pub(super) fn new<'a>(texts: impl Iterator<Item = &'a str>, case_sensitive: bool, fuzzy: Option<Fuzzy>) -> Self {
        let texts = texts.filter(|text| !text.is_empty()).map(|text| match case_sensitive {
            true => text.to_owned(),
            false => text.to_lowercase(),
        });
        Self {
            texts: texts.collect(),
            case_sensitive,
            fuzzy,
        }
    }

    /// Returns the number of search terms.
    pub(super) fn texts(&self) -> usize {
        self.texts.len()
    }

    /// Returns whether there are no terms, so that every name matches equally.
    pub(super) fn is_everything(&self) -> bool {
        self.texts.is_empty()
    }

    /// Returns the score of `name`, from 0 to 1; `None` if it does not match.
    pub(super) fn score(&self, name: &str) -> Option<f64> {
        if self.is_everything() {
            return Some(1.0);
        }
        let lower;
        let name = if self.case_sensitive {
            name
        } else {
            lower = name.to_lowercase();
            &lower
        };
        let scores = self.texts.iter().filter_map(|text| self.score_of(text, name));
        scores.reduce(f64::max)
    }

    fn score_of(&self, text: &str, name: &str) -> Option<f64> {
        if let Some(at) = name.find(text) {
            return Some(position_score(at, at + text.len(), name));
        }
        let fuzzy = self.fuzzy?;
        let name = &name[..name.floor_char_boundary(COMPARED_BYTES_MAX)];
        let score = match fuzzy.algorithm {
            Algorithm::Subsequence => subsequence(text, name),
            Algorithm::JaroWinkler => strsim::jaro_winkler(text, name),
        };
        (score > 0.0 && score >= fuzzy.score_min).then_some(score)
    }
}

/// Scores a match from `start` to `end` by its position in `name`.
fn position_score(start: usize, end: usize, name: &str) -> f64 {
    let part = |bytes: usize| bytes as f64 / name.len() as f64;
    1.0 - BEFORE_PENALTY * part(start) - AFTER_PENALTY * part(name.len() - end)
}

/// Returns the best score of `text` as a subsequence of `name`; 0 if it is not one.
fn subsequence(text: &str, name: &str) -> f64 {
    let first = text.chars().next().unwrap_or_default();
    let beginnings = name.match_indices(first).take(BEGINNINGS_MAX);
    let scores = beginnings.map_while(|(start, _)| {
        let (end, unity) = pieces(text, &name[start..])?;
        Some(unity * position_score(start, start + end, name))
    });
    scores.fold(0.0, f64::max)
}

/// Matches `text` greedily as a subsequence of `name`. Returns the end of the match and its contiguity, which is 1 for
/// a single run and less for more. `None` if it does not match, in which case no later start does either.
fn pieces(text: &str, name: &str) -> Option<(usize, f64)> {
    let mut wanted = text.chars().peekable();
    let (mut letters, mut piece, mut squares) = (0, 0, 0);
    for (at, letter) in name.char_indices() {
        if wanted.next_if_eq(&letter).is_none() {
            squares += piece * piece;
            piece = 0;
            continue;
        }
        letters += 1;
        piece += 1;
        if wanted.peek().is_none() {
            squares += piece * piece;
            return Some((
                at + letter.len_utf8(),
                f64::from(squares) / f64::from(letters * letters),
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(texts: &[&str], case_sensitive: bool, fuzzy: Option<(Algorithm, f64)>) -> SearchTerms {
        let fuzzy = fuzzy.map(|(algorithm, score_min)| Fuzzy { algorithm, score_min });
        SearchTerms::new(texts.iter().copied(), case_sensitive, fuzzy)
    }

    /// Returns the matching `names`, best first.
    fn found<'a>(terms: &SearchTerms, names: &[&'a str]) -> Vec<&'a str> {
        let scored = names.iter().filter_map(|name| Some((terms.score(name)?, *name)));
        let mut scored: Vec<(f64, &str)> = scored.collect();
        assert!(
            scored.iter().all(|(score, _)| (0.0..=1.0).contains(score)),
            "{scored:?}"
        );
        scored.sort_by(|a, b| b.0.total_cmp(&a.0));
        scored.into_iter().map(|(_, name)| name).collect()
    }

    #[test]
    fn exact_match_ranks_before_prefix_and_substring_matches() {
        let names = ["node_cpu", "cpu_seconds", "cpu", "memory", "CPU"];
        assert_eq!(
            found(&terms(&["cpu"], true, None), &names),
            ["cpu", "cpu_seconds", "node_cpu"]
        );
        assert_eq!(terms(&["cpu"], true, None).score("cpu"), Some(1.0));
        assert_eq!(found(&terms(&["mem", "PU"], true, None), &names), ["memory", "CPU"]);
        assert_eq!(found(&terms(&["Cpu"], false, None), &["memory", "CPU"]), ["CPU"]);
    }

    #[test]
    fn no_search_terms_match_every_name() {
        assert!(terms(&["", ""], true, None).is_everything());
        assert_eq!(terms(&[], true, None).score("up"), Some(1.0));
    }

    #[test]
    fn subsequence_in_fewer_runs_scores_higher() {
        let names = ["http_requests_total", "h_t_t_p_r_e_q", "request_http", "hot_httpreq"];
        let all = terms(&["htpreq"], true, Some((Algorithm::Subsequence, 0.0)));
        assert_eq!(
            found(&all, &names),
            ["hot_httpreq", "http_requests_total", "h_t_t_p_r_e_q"]
        );
        let strict = terms(&["htpreq"], true, Some((Algorithm::Subsequence, 0.3)));
        assert_eq!(found(&strict, &names), ["hot_httpreq", "http_requests_total"]);
    }

    #[test]
    fn jaro_winkler_tolerates_typos() {
        let names = ["process_cpu_seconds", "go_goroutines", "node_load1"];
        let strict = terms(&["proces_cpu_secnods"], true, Some((Algorithm::JaroWinkler, 0.9)));
        assert_eq!(found(&strict, &names), ["process_cpu_seconds"]);
    }

    #[test]
    fn unicode_and_long_names_get_valid_scores() {
        let long = "ü".repeat(COMPARED_BYTES_MAX);
        for algorithm in [Algorithm::Subsequence, Algorithm::JaroWinkler] {
            let terms = terms(&["üöü", "日本"], false, Some((algorithm, 0.0)));
            for name in ["", "ü", "ÜxÖxÜ", "日-本", "😀", &long, &format!("a{long}")] {
                let score = terms.score(name).unwrap_or_default();
                assert!((0.0..=1.0).contains(&score), "{name}: {score}");
            }
        }
    }
}
