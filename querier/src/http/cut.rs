//! Encodes the result of a range query as the cells that the frontend caches.

use super::{
    json::Json,
    result::{Steps, TASK_POINTS, points_of, tasks, text_bytes, write_histogram_point},
};
use crate::{
    frontend::{Cut, Cutter, PointKind, Uncut},
    service::{
        Querier,
        evaluate::{EvaluateError, Evaluated},
    },
};
use model::{cpu::yield_if_due, quota::Hold, select::SelectError};
use promql::{
    engine::QueryError,
    value::{MatrixSeries, Value},
};
use rayon::prelude::*;

type Response = Result<Evaluated, EvaluateError>;

pub(super) async fn into_cells(querier: &Querier, response: Response, cutter: Cutter) -> (Response, Cut) {
    let is_large = |series: &[MatrixSeries]| series.iter().map(points_of).sum::<usize>() > TASK_POINTS;
    let is_parallel = matrix_of(&response).is_ok_and(|(_, series)| is_large(series));
    let work = move || {
        let cut = cut(&response, cutter, is_parallel);
        (response, cut)
    };
    let panicked = || {
        (
            Err(QueryError::Internal("the encoder panicked".into()).into()),
            Err(Uncut::Error),
        )
    };
    match is_parallel {
        true => querier.compute("encode", work).await.unwrap_or_else(panicked),
        false => work(),
    }
}

fn matrix_of(response: &Response) -> Result<(&Evaluated, &[MatrixSeries]), Uncut> {
    match response {
        Ok(evaluated) => match &evaluated.result.value {
            Value::Matrix(series) if evaluated.result.warnings.is_empty() => Ok((evaluated, series)),
            _ => Err(Uncut::Unmergeable),
        },
        Err(
            EvaluateError::Full(_)
            | EvaluateError::Query(
                QueryError::Execution(_) | QueryError::PoolExhausted(_) | QueryError::Select(SelectError::Limit(_)),
            ),
        ) => Err(Uncut::Refused),
        Err(_) => Err(Uncut::Error),
    }
}

fn cut(response: &Response, mut cutter: Cutter, is_parallel: bool) -> Cut {
    let (evaluated, series) = matrix_of(response)?;
    let points = series.iter().map(points_of).sum();
    if !cutter.may_fit(points) {
        return Err(Uncut::Unmergeable);
    }
    let _text = Hold::of(series.iter().map(text_bytes).sum()).map_err(|_| Uncut::Unmergeable)?;
    let steps = Steps::of(series);
    let fork = |series: &[MatrixSeries]| {
        let (mut fork, mut json) = (cutter.fork(), Json::new());
        (series.iter()).try_for_each(|series| cut_series(series, &steps, &mut json, &mut fork))?;
        Some(fork)
    };
    let forks: Option<Vec<Cutter>> = match is_parallel {
        true => tasks(series).into_par_iter().map(fork).collect(),
        false => fork(series).map(|fork| vec![fork]),
    };
    for fork in forks.ok_or(Uncut::Unmergeable)? {
        cutter.join(fork);
    }
    (cutter.infos, cutter.limit_share) = (evaluated.result.infos.clone(), evaluated.limit_share);
    cutter.into_cut()
}

fn cut_series(series: &MatrixSeries, steps: &Steps, json: &mut Json, cutter: &mut Cutter) -> Option<()> {
    yield_if_due();
    let mut rest = &series.floats[..];
    while let Some(&(first, _)) = rest.first() {
        let end = cutter.cell_end(first)?;
        let floats = rest.split_off(..rest.partition_point(|(at, _)| *at <= end))?;
        json.out.clear();
        steps.write_floats(json, floats);
        cutter.points(PointKind::Float, first, &json.out, floats.len())?;
    }
    for (at, histogram) in &series.histograms {
        json.out.clear();
        write_histogram_point(json, *at, histogram);
        cutter.points(PointKind::Histogram, *at, &json.out, 1)?;
    }
    json.out.clear();
    cutter.series(&json.labels(&series.labels).out)
}
