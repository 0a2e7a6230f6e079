//! Generates well-typed queries from every construct that both sides support, nested up to four levels, and
//! occasionally an invalid one.

use crate::differential::{
    chance::Rng,
    client::Times,
    data::{SCRAPE, SCRAPES, start},
    dialect::{Dialect, Shape},
};

/// Maximum nesting depth.
const DEPTH_MAX: usize = 4;

/// A generated query.
#[derive(Debug, Clone)]
pub(crate) struct Query {
    pub(crate) text: String,
    pub(crate) times: Times,
    /// The vector and scalar subexpressions, innermost first. The last is the query itself.
    pub(crate) parts: Vec<String>,
}

/// Metric names for selectors. Repeated names are chosen more often.
const METRICS: &[&str] = &[
    "temperature",
    "temperature",
    "requests_total",
    "requests_total",
    "cpu_seconds_total",
    "latency_seconds_bucket",
    "latency_seconds_sum",
    "latency_seconds_count",
    "odd",
    "words",
    "build_info",
    "up",
    "limit",
    "quota",
    "crooked_bucket",
    "nothing",
];

const NATIVE_METRICS: &[&str] = &[
    "native_seconds",
    "native_seconds",
    "native_gauge",
    "mixed",
    "custom_seconds",
];

const MATCHERS: &[&str] = &[
    "job=\"api\"",
    "job!=\"api\"",
    "job=~\"a.*|w.b\"",
    "job!~\"web\"",
    "instance=\"a:1\"",
    "instance=~\"[ab]:1\"",
    "instance!~\".:1\"",
    "code=\"200\"",
    "code=~\"4..|5..\"",
    "code!=\"\"",
    "room=~\"(cellar|hall-1)\"",
    "floor=~\"[^0]\"",
    "kind=~\"n.*|zero|moment\"",
    "kind!~\"huge|tiny|inf|ninf\"",
    "le=\"+Inf\"",
    "le!~\"0.*\"",
    "missing=\"\"",
    "missing!=\"x\"",
    "text=~\"(?i)N.HER.*\"",
    "text=~\".*\\n.*\"",
    "version=~\"1\\\\.[01]\"",
];

const LABELS: &[&str] = &[
    "job", "job", "job", "instance", "instance", "code", "room", "floor", "kind", "le", "version", "missing", "text",
];

const COMPARISONS: &[&str] = &["==", "!=", "<", "<=", ">", ">="];
const SCALARS: &[&str] = &[
    "1",
    "2",
    "-3",
    "0",
    "0.5",
    "1e3",
    "0x1F",
    "1_000",
    "Inf",
    "-Inf",
    "NaN",
    "time()",
    "pi()",
    "scalar(quota{job=\"api\"})",
    "scalar(sum(up))",
    "scalar(up)",
    "(2 + 3 * 4)",
    "2 ^ 3 ^ 0.5",
    "-2 ^ 2",
    "(1 > bool 2)",
    "10 % 4",
];

/// A seeded query generator.
pub(crate) struct Generator<'a> {
    rng: Rng,
    dialect: &'a Dialect,
    /// Number of queries so far, used to cycle through the functions and aggregations.
    cycle: usize,
    /// The subexpressions of the current query.
    parts: Vec<String>,
}

impl<'a> Generator<'a> {
    pub(crate) fn new(seed: u64, dialect: &'a Dialect) -> Self {
        Self {
            rng: Rng::new(seed),
            dialect,
            cycle: 0,
            parts: Vec::new(),
        }
    }

    pub(crate) fn query(&mut self) -> Query {
        self.parts.clear();
        // Half of the queries cycle through all functions and aggregations, so that each is covered.
        let all = self.dialect.functions.len() + self.dialect.aggregations.len();
        let cycle = self.cycle % (2 * all);
        self.cycle += 1;
        let depth = 1 + self.rng.below(DEPTH_MAX);
        let mut text = if cycle < self.dialect.functions.len() {
            let (name, shape) = self.dialect.functions[cycle];
            self.call(name, shape, depth - 1)
        } else if cycle < all {
            self.aggregation_of(cycle - self.dialect.functions.len(), depth - 1)
        } else {
            match self.rng.weighted(&[90, 4, 3, 1]) {
                0 => self.vector(depth),
                1 => self.scalar(2),
                2 => self.range(1),
                _ => "\"a text\"".to_owned(),
            }
        };
        if self.rng.percent(3) {
            text = self.broken(&text);
        }
        self.parts.retain(|part| *part != text);
        self.parts.push(text.clone());
        Query {
            text,
            times: self.times(),
            parts: std::mem::take(&mut self.parts),
        }
    }

    /// Records a subexpression and returns it.
    fn part(&mut self, text: String) -> String {
        if !self.parts.contains(&text) {
            self.parts.push(text.clone());
        }
        text
    }

    /// Picks evaluation times in whole seconds, so that no sample is on a range boundary.
    fn times(&mut self) -> Times {
        let first = start() + 1000 * (600 + self.rng.below(SCRAPES * 15 - 1200) as i64);
        if self.rng.percent(55) {
            return Times::Instant(first);
        }
        let step = self.rng.of(&[1_000, 5_000, 15_000, 30_000, 37_000, 60_000, 300_000]);
        let steps = 1 + self.rng.below(40) as i64;
        Times::Range {
            start: first,
            end: (first + steps * step + self.rng.of(&[0, 999])).min(start() + SCRAPES as i64 * SCRAPE + 600_000),
            step,
        }
    }

    fn vector(&mut self, depth: usize) -> String {
        let text = self.any_vector(depth);
        self.part(text)
    }

    fn any_vector(&mut self, depth: usize) -> String {
        if depth == 0 {
            return self.selector(true);
        }
        let inner = depth - 1;
        match self.rng.weighted(&[12, 30, 26, 16, 10, 6, 3, 3, 2]) {
            0 => self.selector(true),
            1 => {
                let (name, shape) = self.rng.of(&self.dialect.functions);
                self.call(name, shape, inner)
            }
            2 => {
                let index = self.rng.below(self.dialect.aggregations.len());
                self.aggregation_of(index, inner)
            }
            3 => self.matched(inner),
            4 => self.with_scalar(inner),
            5 => self.set(inner),
            6 => format!("-{}", self.operand(inner)),
            7 => format!("({})", self.vector(inner)),
            _ => format!("+{}", self.operand(inner)),
        }
    }

    /// Generates a vector expression that needs no further parentheses as an operand.
    fn operand(&mut self, depth: usize) -> String {
        if self.rng.percent(50) {
            let selector = self.selector(true);
            return self.part(selector);
        }
        format!("({})", self.vector(depth))
    }

    fn scalar(&mut self, depth: usize) -> String {
        if depth == 0 || self.rng.percent(60) {
            return self.rng.of(SCALARS).to_owned();
        }
        let text = match self.rng.below(4) {
            0 => format!("scalar({})", self.vector(depth - 1)),
            1 => format!(
                "({} {} {})",
                self.scalar(depth - 1),
                self.rng.of(&self.dialect.arithmetic),
                self.scalar(depth - 1)
            ),
            2 => format!(
                "({} {} bool {})",
                self.scalar(depth - 1),
                self.rng.of(COMPARISONS),
                self.scalar(depth - 1)
            ),
            _ => format!("-({})", self.scalar(depth - 1)),
        };
        self.part(text)
    }

    /// Generates an instant vector selector. `shifted` allows offsets and `@`.
    fn selector(&mut self, shifted: bool) -> String {
        let metric = if self.dialect.modern && self.rng.percent(25) {
            self.rng.of(NATIVE_METRICS)
        } else {
            self.rng.of(METRICS)
        };
        let matchers: Vec<&str> = (0..self.rng.weighted(&[50, 35, 15]))
            .map(|_| self.rng.of(MATCHERS))
            .collect();
        let mut text = match self.rng.below(20) {
            0 => format!("{{__name__=\"{metric}\",{}}}", matchers.join(",")),
            1 => format!("{{__name__=~\"{metric}|up\",{}}}", matchers.join(",")),
            2 => format!("{{__name__=~\"{metric}|up\",__name__!=\"up\",{}}}", matchers.join(",")),
            3 if self.dialect.modern => format!("{{\"{metric}\",{}}}", matchers.join(",")),
            _ if matchers.is_empty() => metric.to_owned(),
            _ => format!("{metric}{{{}}}", matchers.join(",")),
        };
        if shifted {
            text.push_str(&self.shift());
        }
        text
    }

    fn shift(&mut self) -> String {
        let offset = self
            .rng
            .of(&[" offset 1m", " offset -2m", " offset 7s", " offset 1h", " offset 5m30s"]);
        let at = match self.rng.below(3) {
            0 => " @ start()".to_owned(),
            1 => " @ end()".to_owned(),
            _ => format!(" @ {}", start() / 1000 + self.rng.below(7200) as i64),
        };
        match self.rng.weighted(&[78, 9, 7, 3, 3]) {
            0 => String::new(),
            1 => offset.to_owned(),
            2 => at,
            3 => format!("{offset}{at}"),
            _ => format!("{at}{offset}"),
        }
    }

    /// A range vector.
    fn range(&mut self, depth: usize) -> String {
        if depth > 0 && self.rng.percent(20) {
            let inner = self.operand(depth - 1);
            // The extra half second keeps subquery steps off the range boundaries.
            let width = self.rng.of(&["1m500ms", "4m59s500ms", "10m500ms", "29s500ms"]);
            let step = self.rng.of(&["", "15s", "1m", "7s"]);
            return format!("{inner}[{width}:{step}]{}", self.shift());
        }
        let selector = self.selector(false);
        let selector = self.part(selector);
        let width = if self.dialect.duration_expressions && self.rng.percent(10) {
            self.rng.of(&["1m + 1m", "2 * 90s", "1h / 12", "5m - 10s"])
        } else {
            self.rng.of(&["1m", "5m", "5m", "90s", "17m", "1h", "20s", "300"])
        };
        let width = if width == "300" && !self.dialect.modern {
            "5m"
        } else {
            width
        };
        format!("{selector}[{width}]{}", self.shift())
    }

    fn call(&mut self, name: &str, shape: Shape, depth: usize) -> String {
        match shape {
            Shape::Vector => format!("{name}({})", self.vector(depth)),
            Shape::Range => format!("{name}({})", self.range(depth)),
            Shape::Special(template) => self.filled(template, depth),
        }
    }

    /// Replaces a template's placeholder letters with generated expressions.
    fn filled(&mut self, template: &str, depth: usize) -> String {
        let mut text = String::new();
        let mut quoted = false;
        let letters: Vec<char> = template.chars().collect();
        for (index, &letter) in letters.iter().enumerate() {
            let alone = |c: Option<&char>| c.is_none_or(|c| !c.is_alphanumeric() && *c != '_');
            let is_alone = alone(index.checked_sub(1).map(|before| &letters[before])) && alone(letters.get(index + 1));
            quoted ^= letter == '"';
            match letter {
                'V' if is_alone => text.push_str(&self.vector(depth)),
                'R' if is_alone => text.push_str(&self.range(depth)),
                'S' if is_alone => text.push_str(&self.scalar(1)),
                'Q' if is_alone => {
                    text.push_str(self.rng.of(&["0.5", "0.9", "0.99", "0", "1", "0.25", "-1", "2", "NaN"]))
                }
                'K' if is_alone => text.push_str(self.rng.of(&["1", "2", "3", "100", "0", "-1", "2.7"])),
                'P' if is_alone => text.push_str(self.rng.of(&["0.5", "-0.5", "0.9", "-0.2", "1", "-1", "0", "2"])),
                'L' if is_alone && quoted => text.push_str(self.rng.of(LABELS)),
                'H' if is_alone => text.push_str(&self.buckets()),
                'N' if is_alone => text.push_str(&self.native()),
                other => text.push(other),
            }
        }
        text
    }

    /// Generates a histogram argument for a quantile function.
    fn buckets(&mut self) -> String {
        if self.dialect.modern && self.rng.percent(50) {
            return self.native();
        }
        let text = match self.rng.below(6) {
            0 => "latency_seconds_bucket".to_owned(),
            1 => {
                let rate = self.part("rate(latency_seconds_bucket[5m])".to_owned());
                format!("sum by (le, job) ({rate})")
            }
            2 => "rate(latency_seconds_bucket{job=\"api\"}[2m])".to_owned(),
            3 => "crooked_bucket".to_owned(),
            4 => "{__name__=~\"latency_seconds_bucket|broken_bucket\"}".to_owned(),
            _ => return self.vector(1),
        };
        self.part(text)
    }

    fn native(&mut self) -> String {
        if !self.dialect.modern {
            return self.selector(true);
        }
        let metric = self.rng.of(NATIVE_METRICS);
        let text = match self.rng.below(6) {
            0 => metric.to_owned(),
            1 => format!("rate({metric}[5m])"),
            2 => {
                let rate = self.part(format!("rate({metric}[2m])"));
                format!("sum by (job) ({rate})")
            }
            3 => format!("increase({metric}{{job=\"api\"}}[10m])"),
            4 => format!("avg({metric})"),
            _ => format!("sum_over_time({metric}[3m])"),
        };
        self.part(text)
    }

    fn aggregation_of(&mut self, index: usize, depth: usize) -> String {
        let (name, template) = self.dialect.aggregations[index];
        let mut arguments = self.vector(depth);
        if !template.is_empty() {
            arguments = format!("{}, {arguments}", self.filled(template, 0));
        }
        let grouping = self.labels(2).join(", ");
        match self.rng.below(6) {
            0 | 1 => format!("{name}({arguments})"),
            2 => format!("{name} without ({grouping}) ({arguments})"),
            3 => format!("{name}({arguments}) by ({grouping})"),
            _ => format!("{name} by ({grouping}) ({arguments})"),
        }
    }

    fn labels(&mut self, most: usize) -> Vec<&'static str> {
        let mut labels: Vec<&str> = (0..self.rng.below(most + 1)).map(|_| self.rng.of(LABELS)).collect();
        labels.sort();
        labels.dedup();
        labels
    }

    /// Generates a binary operation between vectors, usually one whose series match.
    fn matched(&mut self, depth: usize) -> String {
        let compares = self.rng.percent(35);
        let op = self.rng.of(if compares {
            COMPARISONS
        } else {
            &self.dialect.arithmetic
        });
        let bool = if compares && self.rng.percent(40) { " bool" } else { "" };
        let label = self.rng.of(&["job", "instance", "code", "le", "room"]);
        match self.rng.below(8) {
            0 => {
                let operand = self.operand(depth);
                format!("{operand} {op}{bool} {operand}")
            }
            1 => {
                let (left, right) = (self.vector(depth), self.vector(depth));
                let left = self.part(format!("sum by ({label}) ({left})"));
                let right = self.part(format!("max by ({label}) ({right})"));
                format!("{left} {op}{bool} on ({label}) {right}")
            }
            2 => format!(
                "{} {op}{bool} on (job, instance) group_left (version) build_info",
                self.selector(true)
            ),
            3 => format!("quota {op}{bool} on (job) group_right () {}", self.operand(depth)),
            4 => format!(
                "{} {op}{bool} ignoring (code, le, kind) group_left () limit",
                self.operand(depth)
            ),
            5 => format!("limit {op}{bool} ignoring (version) up"),
            6 => format!(
                "{} {op}{bool} on ({label}) {}",
                self.operand(depth),
                self.operand(depth)
            ),
            _ => format!("{} {op}{bool} {}", self.operand(depth), self.operand(depth)),
        }
    }

    fn with_scalar(&mut self, depth: usize) -> String {
        let compares = self.rng.percent(40);
        let op = self.rng.of(if compares {
            COMPARISONS
        } else {
            &self.dialect.arithmetic
        });
        let bool = if compares && self.rng.percent(40) { " bool" } else { "" };
        let (vector, scalar) = (self.operand(depth), self.scalar(1));
        if self.rng.percent(70) {
            format!("{vector} {op}{bool} {scalar}")
        } else {
            format!("{scalar} {op}{bool} {vector}")
        }
    }

    fn set(&mut self, depth: usize) -> String {
        let op = self.rng.of(&["and", "or", "unless"]);
        let matching = match self.rng.below(4) {
            0 => format!(" on ({})", self.labels(2).join(", ")),
            1 => format!(" ignoring ({})", self.labels(2).join(", ")),
            _ => String::new(),
        };
        format!("{} {op}{matching} {}", self.operand(depth), self.operand(depth))
    }

    /// Mutates a query so that it is usually invalid.
    fn broken(&mut self, text: &str) -> String {
        let boundaries: Vec<usize> = text.char_indices().map(|(at, _)| at).collect();
        let at = boundaries[self.rng.below(boundaries.len())];
        match self.rng.below(6) {
            0 => text[..at].to_owned(),
            1 => format!(
                "{}{}{}",
                &text[..at],
                self.rng
                    .of(&["(", ")", "]", "{", "\"", ",", "by", "offset", "5m", " @ "]),
                &text[at..]
            ),
            2 => format!("rate({text})"),
            3 => format!("{text} and 1"),
            4 => format!("sum({text}, {text})"),
            _ => format!("{text} offset 5m [5m]"),
        }
    }
}
