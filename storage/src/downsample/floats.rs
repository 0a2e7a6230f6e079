//! Aggregates float samples into windows.

use super::window::{Column, MISALIGNED, MISSING, ends_chunk, read_column, window_end};
use crate::chunk::{
    ChunkError,
    aggregate::{self, Aggregate},
    downsampled,
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// The aggregate chunk that is being written.
pub(super) struct FloatWindows {
    resolution: i64,
    /// One encoder per aggregate, in the order of [`Aggregate::ALL`].
    columns: [Column; 5],
    /// Timestamp of the first complete window.
    min_time: Timestamp,
    /// The window that is being filled; `None` between chunks.
    open: Option<Window>,
    /// The timestamp and start timestamp of the last raw sample added by `add_started_samples`.
    started: (Timestamp, Timestamp),
}

/// The aggregates of the window that is being filled, and the counter state accumulated since the start of the chunk.
#[derive(Clone, Copy)]
struct Window {
    end: Timestamp,
    last_at: Timestamp,
    count: f64,
    sum: f64,
    min: f64,
    max: f64,
    /// The last raw value.
    last: f64,
    /// The sum of the counter's values before each reset, which is added to the running total.
    lost: f64,
}

impl Window {
    fn empty(end: Timestamp, last: f64, lost: f64) -> Self {
        Self {
            end,
            last_at: end,
            count: 0.0,
            sum: 0.0,
            min: f64::INFINITY,
            max: f64::NEG_INFINITY,
            last,
            lost,
        }
    }

    #[inline]
    fn add(&mut self, at: Timestamp, [count, sum, min, max]: [f64; 4]) {
        self.last_at = at;
        self.count += count;
        self.sum += sum;
        self.min = if min < self.min { min } else { self.min };
        self.max = if max > self.max { max } else { self.max };
    }

    #[inline]
    fn add_to_counter(&mut self, value: f64) {
        self.lost += if value < self.last { self.last } else { 0.0 };
        self.last = value;
    }
}

impl FloatWindows {
    pub(super) fn new(resolution: i64) -> Self {
        Self {
            resolution,
            columns: Default::default(),
            min_time: 0,
            open: None,
            started: (0, 0),
        }
    }

    /// Adds raw samples.
    pub(super) fn add_samples(&mut self, timestamps: &[Timestamp], values: &[f64], out: &mut Vec<Chunk>) {
        let samples = timestamps.iter().zip(values).filter(|(_, value)| !value.is_nan());
        let mut samples = samples.map(|(at, value)| (*at, *value));
        let mut next = samples.next();
        while let Some(first) = next {
            self.end_full_chunk(first.0, out);
            let mut window = self.window_for(first.0, first);
            while let Some((at, value)) = next.filter(|(at, _)| *at <= window.end) {
                window.add(at, [1.0, value, value, value]);
                window.add_to_counter(value);
                next = samples.next();
            }
            self.open = Some(window);
        }
    }

    /// Adds raw samples with start timestamps, which reveal counter resets that the values may hide. In a series with
    /// delta temporality, each sample counts as a reset.
    pub(super) fn add_started_samples(&mut self, samples: &SampleBuffer, out: &mut Vec<Chunk>) {
        let all = samples.timestamps.iter().zip(&samples.values).zip(&samples.starts);
        for ((&at, &value), &start) in all.filter(|((_, value), _)| !value.is_nan()) {
            self.end_full_chunk(at, out);
            let is_reset = self.open.is_some_and(|open| {
                // As in PromQL, a start timestamp equal to the previous sample's time is a reset only if the previous
                // sample also has a start timestamp before its own time.
                let follows = self.started.0 == open.last_at && self.started.1 != 0 && self.started.1 < open.last_at;
                start != 0 && start < at && (start > open.last_at || (start == open.last_at && follows))
            });
            let mut window = self.window_for(at, (at, value));
            window.add(at, [1.0, value, value, value]);
            if is_reset {
                (window.lost, window.last) = (window.lost + window.last, value);
            } else {
                window.add_to_counter(value);
            }
            (self.open, self.started) = (Some(window), (at, start));
        }
    }

    /// Adds the windows of an aggregate chunk of finer resolution. They all go into one output chunk, because raw
    /// counter values are known only at the start and end of the input chunk.
    pub(super) fn add_aggregates(&mut self, chunk: &Chunk, out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
        let column = |aggregate| read_column(chunk, aggregate);
        let (count, sum) = (column(Aggregate::Count)?, column(Aggregate::Sum)?);
        let (min, max) = (column(Aggregate::Min)?, column(Aggregate::Max)?);
        if [&sum, &min, &max]
            .iter()
            .any(|other| other.timestamps != count.timestamps)
        {
            return Err(MISALIGNED);
        }
        let Some(&first_window) = count.timestamps.first() else {
            return Ok(());
        };
        let (counter, Some(last_raw)) = downsampled::read_counter(chunk)? else {
            return Err(MISSING);
        };
        let first_raw = (counter.timestamps[0].min(first_window), counter.values[0]);
        let mut totals = counter.timestamps.iter().zip(&counter.values).peekable();
        self.end_full_chunk(first_window, out);
        for (index, &at) in count.timestamps.iter().enumerate() {
            let mut window = self.window_for(at, first_raw);
            window.add(at, [&count, &sum, &min, &max].map(|column| column.values[index]));
            while let Some((_, total)) = totals.next_if(|(time, _)| **time <= at) {
                window.add_to_counter(*total);
            }
            self.open = Some(window);
        }
        self.set_last_raw(last_raw);
        Ok(())
    }

    /// Adds one downsampled window, with its `aggregates` and the counter's running `totals` within it. `first` is the
    /// window's first sample, which is needed if the window begins a chunk.
    pub(super) fn add_window(
        &mut self,
        at: Timestamp,
        aggregates: [f64; 4],
        first: (Timestamp, f64),
        totals: &[f64],
        out: &mut Vec<Chunk>,
    ) {
        self.end_full_chunk(at, out);
        let mut window = self.window_for(at, first);
        window.add(at, aggregates);
        totals.iter().for_each(|total| window.add_to_counter(*total));
        self.open = Some(window);
    }

    /// Sets the open window's last raw counter value, and adjusts the reset offset so that the running total is
    /// unchanged.
    pub(super) fn set_last_raw(&mut self, last_raw: f64) {
        if let Some(window) = &mut self.open {
            window.lost += window.last - last_raw;
            window.last = last_raw;
        }
    }

    fn end_full_chunk(&mut self, next: Timestamp, out: &mut Vec<Chunk>) {
        let windows = self.columns[0].count();
        if self.open.is_some_and(|open| ends_chunk(windows, open.last_at, next)) {
            self.finish_chunk(out);
        }
    }

    /// Returns the downsampling window that contains `at`, and writes the previous window if it is complete. If this
    /// begins a new chunk, `first_raw` becomes the first sample of its counter aggregate.
    fn window_for(&mut self, at: Timestamp, first_raw: (Timestamp, f64)) -> Window {
        let (last, lost) = match self.open {
            Some(open) if at <= open.end => return open,
            Some(open) => {
                self.write(open.end, &open);
                (open.last, open.lost)
            }
            None => {
                self.columns[Aggregate::Counter as usize].push(first_raw.0, first_raw.1);
                (first_raw.1, 0.0)
            }
        };
        Window::empty(window_end(at, self.resolution), last, lost)
    }

    fn write(&mut self, at: Timestamp, window: &Window) {
        if self.columns[0].count() == 0 {
            self.min_time = at;
        }
        let total = window.last + window.lost;
        let values = [window.count, window.sum, window.min, window.max, total];
        for (column, value) in self.columns.iter_mut().zip(values) {
            column.push(at, value);
        }
    }

    /// Completes the open chunk, if there is one.
    pub(super) fn finish_chunk(&mut self, out: &mut Vec<Chunk>) {
        let Some(open) = self.open.take() else { return };
        self.write(open.last_at, &open);
        self.columns[Aggregate::Counter as usize].push(open.last_at, open.last);
        let parts = self.columns.each_ref().map(|column| Some(column.part()));
        out.push(aggregate::encode(TimeRange::new(self.min_time, open.last_at), parts));
        self.columns.iter_mut().for_each(Column::clear);
    }
}
