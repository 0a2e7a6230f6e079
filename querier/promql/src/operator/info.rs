//! `info()`, which adds to each series the labels of the info series with the same `instance` and `job`.

use crate::{
    operator::{
        Evaluator, Scratch,
        budget::Charge,
        column::{Cells, Column, Matrix, is_metadata, join_same_labels},
        runs::Reach,
    },
    plan::{Grid, Info, Shift},
    query::QueryError,
};
use hashbrown::{HashMap, HashSet};
use model::{label::Labels, matcher::Matcher, sample::is_stale, time::Timestamp};
use std::collections::BTreeMap;

/// The labels that match a series to its info series.
const IDENTIFYING: [&str; 2] = ["instance", "job"];

/// An info series: its labels and, for each step, the timestamp of its current sample.
struct InfoSeries {
    labels: Labels,
    times: Vec<Option<Timestamp>>,
    /// The memory charged for `times` and for this series' entries in [`Current`].
    _charge: Charge,
}

/// Info series by identifying labels, then by metric name.
type InfoIndex<'a> = BTreeMap<Labels, BTreeMap<&'a str, Vec<&'a InfoSeries>>>;

impl Evaluator<'_> {
    pub(super) fn info(&mut self, info: &Info, grid: Grid) -> Result<Matrix, QueryError> {
        let base = self.vector(&info.base, grid)?;
        for column in &base.columns {
            let name = column.labels.metric_name();
            info.names.iter().try_for_each(|matcher| matcher.check_cost(name))?;
        }
        let is_info = |labels: &Labels| info.names.iter().all(|matcher| matcher.matches(labels.metric_name()));
        let infos = self.info_series(info, &base, is_info, grid)?;
        let mut info_index: InfoIndex<'_> = BTreeMap::new();
        for series in &infos {
            let named = info_index.entry(identity(&series.labels)).or_default();
            named.entry(series.labels.metric_name()).or_default().push(series);
        }
        let current = Current::new(&info_index, grid)?;
        let mut columns = Vec::with_capacity(base.columns.len());
        let mut working = self.shared.budget.empty_charge();
        for column in &base.columns {
            self.shared.cancel.check()?;
            if is_info(&column.labels) {
                columns.push(column.clone());
                continue;
            }
            let before = columns.len();
            enrich(column, info, &current, &mut columns, self.shared.budget.empty_charge())?;
            working.grow_working(columns[before..].iter().map(Column::bytes).sum())?;
        }
        drop((base, working));
        self.matrix(join_same_labels(columns)?)
    }

    /// Reads the info series whose `instance` and `job` labels are those of a series that `info()` enriches.
    fn info_series(
        &mut self,
        info: &Info,
        base: &Matrix,
        is_info: impl Fn(&Labels) -> bool,
        grid: Grid,
    ) -> Result<Vec<InfoSeries>, QueryError> {
        let enriched = base.columns.iter().filter(|column| !is_info(&column.labels));
        let mut wanted = HashSet::<Labels>::from_iter(enriched.map(|column| identity(&column.labels)));
        wanted.remove(&Labels::empty());
        let selected = &self.shared.selected[info.selection];
        let shift = info.shift;
        let found = self.par_map(&selected.series, |shared, series, scratch: &mut Scratch| {
            if !wanted.contains(&identity(&series.labels)) {
                return Ok(None);
            }
            let lookback_ms = shared.settings.lookback_ms;
            let charge = shared
                .budget
                .charge_working(grid.count * (size_of::<Option<Timestamp>>() + size_of::<usize>()))?;
            let mut times = vec![None; grid.count];
            let reach = Reach::newest(shift, lookback_ms);
            shared.evaluate_runs((selected, series), &reach, grid, scratch, &mut |run, scratch| {
                let valid = valid_times(&scratch.buffer, shift, run.grid, lookback_ms)?;
                times[run.first..][..run.grid.count].copy_from_slice(&valid);
                Ok(Cells::default())
            })?;
            let valid = times.iter().any(Option::is_some);
            Ok(valid.then(|| InfoSeries {
                labels: series.labels.clone(),
                times,
                _charge: charge,
            }))
        })?;
        Ok(found.into_iter().flatten().collect())
    }
}

/// Returns, for each step, the timestamp of an info series' latest sample, unless it is stale or outside the lookback.
fn valid_times(
    buffer: &model::sample::SampleBuffer,
    shift: Shift,
    grid: Grid,
    lookback_ms: i64,
) -> Result<Vec<Option<Timestamp>>, QueryError> {
    let mut times = Vec::with_capacity(grid.count);
    for step in 0..grid.count {
        let at = shift.apply(grid.at(step));
        let oldest = at.saturating_sub(lookback_ms);
        let float = buffer.timestamps.partition_point(|&time| time <= at).checked_sub(1);
        let float = float.map(|index| (buffer.timestamps[index], is_stale(buffer.values[index]), false));
        let histogram = buffer
            .histograms
            .partition_point(|sample| sample.at <= at)
            .checked_sub(1);
        let histogram = histogram.map(|index| &buffer.histograms[index]);
        let histogram = histogram.map(|sample| (sample.at, is_stale(sample.histogram.sum), true));
        let last = float.max(histogram).filter(|&(time, stale, _)| time > oldest && !stale);
        if last.is_some_and(|(_, _, is_histogram)| is_histogram) {
            return Err(QueryError::execution("info sample should be float"));
        }
        times.push(last.map(|(time, ..)| time));
    }
    Ok(times)
}

/// Returns the identifying labels of a series.
fn identity(labels: &Labels) -> Labels {
    labels.filtered(|name| IDENTIFYING.contains(&name))
}

/// For each pair of `instance` and `job` and each info metric (in name order), the info series that applies at each
/// step.
struct Current<'a> {
    by_identity: HashMap<Labels, Vec<Vec<Option<&'a InfoSeries>>>, foldhash::fast::RandomState>,
}

impl<'a> Current<'a> {
    /// Picks, at each step, the info series with the newest sample. Fails if two series are tied for the newest.
    fn new(info_index: &InfoIndex<'a>, grid: Grid) -> Result<Self, QueryError> {
        let mut by_identity: HashMap<Labels, Vec<_>, foldhash::fast::RandomState> = HashMap::default();
        for (identity, metrics) in info_index {
            let valid = |series: &Vec<&'a InfoSeries>| (0..grid.count).map(|step| newest(series, step)).collect();
            let metrics = metrics.values().map(valid).collect::<Result<Vec<_>, QueryError>>()?;
            by_identity.insert(identity.clone(), metrics);
        }
        Ok(Self { by_identity })
    }
}

fn newest<'a>(series: &[&'a InfoSeries], step: usize) -> Result<Option<&'a InfoSeries>, QueryError> {
    let mut newest: Option<(&'a InfoSeries, Timestamp)> = None;
    for &candidate in series {
        let Some(time) = candidate.times[step] else { continue };
        match newest {
            Some((known, known_time)) if known_time == time => {
                let text = format!(
                    "found duplicate series for info metric: existing {} @ {known_time}, new {} @ {time}",
                    known.labels, candidate.labels
                );
                return Err(QueryError::execution(text));
            }
            Some((_, known_time)) if known_time > time => {}
            _ => newest = Some((candidate, time)),
        }
    }
    Ok(newest.map(|(series, _)| series))
}

/// Appends `column` to `columns` with its info labels added, split into several columns if those change over time.
/// `label_charge` is charged for the labels while they are built.
fn enrich(
    column: &Column,
    info: &Info,
    current: &Current<'_>,
    columns: &mut Vec<Column>,
    mut label_charge: Charge,
) -> Result<(), QueryError> {
    let metrics = current
        .by_identity
        .get(&identity(&column.labels))
        .map_or(&[][..], Vec::as_slice);
    let needs_match = info.data.iter().any(|matcher| !matcher.matches_empty());
    let mut parts: Vec<(Vec<*const InfoSeries>, Option<Labels>, Cells)> = Vec::new();
    let mut last = usize::MAX;
    for (step, cell) in column.cells.iter() {
        let valid: Vec<&InfoSeries> = metrics.iter().filter_map(|steps| steps[step]).collect();
        let key: Vec<*const InfoSeries> = valid.iter().map(|&series| std::ptr::from_ref(series)).collect();
        if parts.get(last).is_none_or(|(known, ..)| *known != key) {
            last = match parts.iter().position(|(known, ..)| *known == key) {
                Some(index) => index,
                None => {
                    let labels = if valid.is_empty() && needs_match {
                        None
                    } else {
                        Some(enriched(&column.labels, &valid, &info.data)?)
                    };
                    label_charge.grow_labels(labels.as_ref().map_or(0, Labels::text_len))?;
                    parts.push((key, labels, Cells::default()));
                    parts.len() - 1
                }
            };
        }
        if let (Some(point), (_, Some(_), cells)) = (cell.to_point(), &mut parts[last]) {
            cells.push(step, point);
        }
    }
    columns.extend(parts.into_iter().filter_map(|(_, labels, cells)| {
        labels.filter(|_| !cells.is_empty()).map(|labels| Column {
            labels,
            drop_name: column.drop_name,
            cells,
        })
    }));
    Ok(())
}

/// Returns `base` plus the labels of the info series. Existing labels are never overwritten.
fn enriched(base: &Labels, infos: &[&InfoSeries], data: &[Matcher]) -> Result<Labels, QueryError> {
    let mut added: Vec<(&str, &str)> = Vec::new();
    for (name, value) in infos.iter().flat_map(|series| series.labels.iter()) {
        let requested = data.is_empty() || data.iter().any(|matcher| &*matcher.name == name);
        if is_metadata(name) || !requested || base.get(name).is_some() {
            continue;
        }
        match added.iter().find(|(known, _)| *known == name) {
            Some((_, known)) if *known != value => {
                return Err(QueryError::execution(format!("conflicting label: {name}")));
            }
            Some(_) => {}
            None => added.push((name, value)),
        }
    }
    if added.is_empty() {
        return Ok(base.clone());
    }
    Labels::new(base.iter().chain(added)).map_err(|error| QueryError::Internal(error.to_string()))
}
