//! Query result values, which the HTTP API renders and the script runner compares.

use model::{histogram::Histogram, label::Labels, time::Timestamp};
use std::sync::Arc;

/// A value at one point in time.
#[derive(Debug, Clone, PartialEq)]
pub enum Point {
    /// A float.
    Float(f64),
    /// A native histogram.
    Histogram(Arc<Histogram>),
}

/// An element of an instant vector.
#[derive(Debug, Clone, PartialEq)]
pub struct VectorSample {
    /// The labels, unique within the vector.
    pub labels: Labels,
    /// Evaluation time, the same for all elements.
    pub at: Timestamp,
    /// The sample value.
    pub value: Point,
}

/// A series of a range query or of a range vector. Floats and histograms are stored separately and never share a
/// timestamp.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MatrixSeries {
    /// The labels, unique within the matrix.
    pub labels: Labels,
    /// Float points in time order.
    pub floats: Vec<(Timestamp, f64)>,
    /// Histogram points in time order.
    pub histograms: Vec<(Timestamp, Arc<Histogram>)>,
}

/// The value of an expression.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A scalar; returned only by instant queries.
    Scalar {
        /// Evaluation time.
        at: Timestamp,
        /// The number.
        value: f64,
    },
    /// A string; returned only by instant queries.
    String {
        /// Evaluation time.
        at: Timestamp,
        /// The text.
        text: String,
    },
    /// An instant vector, in the order of the selected series unless the query sorts it.
    Vector(Vec<VectorSample>),
    /// The series of a range query, or a range vector; sorted by labels.
    Matrix(Vec<MatrixSeries>),
}

impl Value {
    /// Returns the type's name in the HTTP API.
    pub const fn kind(&self) -> &'static str {
        match self {
            Value::Scalar { .. } => "scalar",
            Value::String { .. } => "string",
            Value::Vector(_) => "vector",
            Value::Matrix(_) => "matrix",
        }
    }
}
