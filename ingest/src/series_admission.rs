//! Decides which new series the head accepts.

use model::{
    env::Env,
    memory::{Charge, Consumer},
};
use prometheus_client::registry::Registry;

/// The state behind the admission of new series.
pub(crate) struct SeriesAdmission {
    /// The memory of the head.
    pub(crate) charge: Charge,
}

impl SeriesAdmission {
    pub(crate) fn new(env: &Env, _registry: &mut Registry) -> Self {
        let charge = env.memory().charge(Consumer::Series);
        Self { charge }
    }
}
