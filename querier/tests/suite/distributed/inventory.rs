//! A selection whose series can be listed and then loaded repeatedly, like those of a real head.

use futures::future::BoxFuture;
use model::{
    error::Warning,
    identity::Identity,
    select::{IdentifiedBatch, IdentifiedSet, Listing, SelectError, Series, SeriesListing, SeriesSet, Summary},
};
use storage::chunk::{ChunkSamples, digest};

pub(super) async fn with_inventory(mut set: Box<dyn SeriesSet>) -> Result<Box<dyn IdentifiedSet>, SelectError> {
    let mut all = Vec::new();
    while let Some(batch) = set.next().await {
        all.extend(batch?);
    }
    Ok(Box::new(Selected(all, set.blocks())))
}

struct Selected(Vec<Series>, Vec<String>);

impl IdentifiedSet for Selected {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        assert!(self.0.is_empty(), "only a push-down reads this");
        Box::pin(async { None })
    }

    fn series_max(&self) -> usize {
        self.0.len()
    }

    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        let summarise = |series: &mut Series| {
            let identity = Identity::of(&series.labels, listing.key);
            if let Some(shown) = &listing.shown {
                series.labels = series.labels.filtered(|name| shown.iter().any(|label| label == name));
            }
            Summary {
                labels: listing.describe(&series.labels, identity),
                contents: digest::of_samples(&*series.samples, listing.key).unwrap(),
            }
        };
        let summaries = self.0.iter_mut().map(summarise).collect();
        vec![Box::new(Inventory(summaries, std::mem::take(&mut self.0)))]
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }

    fn blocks(&self) -> Vec<String> {
        self.1.clone()
    }
}

struct Inventory(Vec<Summary>, Vec<Series>);

impl SeriesListing for Inventory {
    fn list(&mut self, out: &mut Vec<Summary>) -> Result<bool, SelectError> {
        out.append(&mut self.0);
        Ok(false)
    }

    fn load(&mut self, numbers: &[u32], out: &mut Vec<Series>) -> Result<(), SelectError> {
        for series in numbers.iter().map(|number| &self.1[*number as usize]) {
            out.push(Series {
                labels: series.labels.clone(),
                samples: Box::new(ChunkSamples::new(series.samples.chunks()?, "test".into())),
            });
        }
        Ok(())
    }
}
