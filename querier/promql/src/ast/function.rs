//! The functions of PromQL and their signatures.
//!
//! One table generates the enum, the names and the signatures, so they cannot disagree. The type checker reads the
//! signatures; the planner and the operators match on the enum.

use super::ValueType::{self, Matrix, Scalar, String, Vector};
use std::fmt;

/// The argument and return types of a function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Signature {
    /// Argument types. The last argument may be repeated or omitted; see `variadic`.
    pub args: &'static [ValueType],
    /// How often the last argument may occur: exactly once if 0, 0 to n times if n > 0, any number of times if
    /// negative.
    pub variadic: i8,
    /// Type of the result.
    pub returns: ValueType,
    /// Whether [`super::ParserOptions::experimental_functions`] must be on.
    pub experimental: bool,
}

macro_rules! functions {
    ($($variant:ident = $name:literal ($($arg:ident),*) $variadic:literal -> $returns:ident $($flag:ident)?;)*) => {
        /// A PromQL function.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Function {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl Function {
            /// All functions, sorted by name.
            pub const ALL: &'static [Function] = &[$(Function::$variant),*];

            /// Returns the function's name.
            pub const fn as_str(self) -> &'static str {
                match self { $(Function::$variant => $name,)* }
            }

            /// Returns the argument and return types.
            pub const fn signature(self) -> Signature {
                match self {
                    $(Function::$variant => Signature {
                        args: &[$($arg),*],
                        variadic: $variadic,
                        returns: $returns,
                        experimental: functions!(@flag $($flag)?),
                    },)*
                }
            }

            /// Looks up a function by its case-sensitive name.
            pub fn from_name(name: &str) -> Option<Function> {
                match name { $($name => Some(Function::$variant),)* _ => None }
            }
        }
    };
    (@flag experimental) => { true };
    (@flag) => { false };
}

functions! {
    Abs = "abs" (Vector) 0 -> Vector;
    Absent = "absent" (Vector) 0 -> Vector;
    AbsentOverTime = "absent_over_time" (Matrix) 0 -> Vector;
    Acos = "acos" (Vector) 0 -> Vector;
    Acosh = "acosh" (Vector) 0 -> Vector;
    Asin = "asin" (Vector) 0 -> Vector;
    Asinh = "asinh" (Vector) 0 -> Vector;
    Atan = "atan" (Vector) 0 -> Vector;
    Atanh = "atanh" (Vector) 0 -> Vector;
    AvgOverTime = "avg_over_time" (Matrix) 0 -> Vector;
    Ceil = "ceil" (Vector) 0 -> Vector;
    Changes = "changes" (Matrix) 0 -> Vector;
    Clamp = "clamp" (Vector, Scalar, Scalar) 0 -> Vector;
    ClampMax = "clamp_max" (Vector, Scalar) 0 -> Vector;
    ClampMin = "clamp_min" (Vector, Scalar) 0 -> Vector;
    Cos = "cos" (Vector) 0 -> Vector;
    Cosh = "cosh" (Vector) 0 -> Vector;
    CountOverTime = "count_over_time" (Matrix) 0 -> Vector;
    DayOfMonth = "day_of_month" (Vector) 1 -> Vector;
    DayOfWeek = "day_of_week" (Vector) 1 -> Vector;
    DayOfYear = "day_of_year" (Vector) 1 -> Vector;
    DaysInMonth = "days_in_month" (Vector) 1 -> Vector;
    Deg = "deg" (Vector) 0 -> Vector;
    Delta = "delta" (Matrix) 0 -> Vector;
    Deriv = "deriv" (Matrix) 0 -> Vector;
    DoubleExponentialSmoothing = "double_exponential_smoothing" (Matrix, Scalar, Scalar) 0 -> Vector experimental;
    End = "end" () 0 -> Scalar experimental;
    Exp = "exp" (Vector) 0 -> Vector;
    FirstOverTime = "first_over_time" (Matrix) 0 -> Vector;
    Floor = "floor" (Vector) 0 -> Vector;
    HistogramAvg = "histogram_avg" (Vector) 0 -> Vector;
    HistogramCount = "histogram_count" (Vector) 0 -> Vector;
    HistogramFraction = "histogram_fraction" (Scalar, Scalar, Vector) 0 -> Vector;
    HistogramQuantile = "histogram_quantile" (Scalar, Vector) 0 -> Vector;
    HistogramQuantiles = "histogram_quantiles" (Vector, String, Scalar, Scalar) 9 -> Vector experimental;
    HistogramStddev = "histogram_stddev" (Vector) 0 -> Vector;
    HistogramStdvar = "histogram_stdvar" (Vector) 0 -> Vector;
    HistogramSum = "histogram_sum" (Vector) 0 -> Vector;
    Hour = "hour" (Vector) 1 -> Vector;
    Idelta = "idelta" (Matrix) 0 -> Vector;
    Increase = "increase" (Matrix) 0 -> Vector;
    Info = "info" (Vector, Vector) 1 -> Vector experimental;
    Integral = "integral" (Matrix, Scalar) 1 -> Vector experimental;
    Irate = "irate" (Matrix) 0 -> Vector;
    LabelJoin = "label_join" (Vector, String, String, String) -1 -> Vector;
    LabelReplace = "label_replace" (Vector, String, String, String, String) 0 -> Vector;
    LastOverTime = "last_over_time" (Matrix) 0 -> Vector;
    Ln = "ln" (Vector) 0 -> Vector;
    Log10 = "log10" (Vector) 0 -> Vector;
    Log2 = "log2" (Vector) 0 -> Vector;
    MadOverTime = "mad_over_time" (Matrix) 0 -> Vector experimental;
    MaxOf = "max_of" (Scalar, Scalar) 0 -> Scalar experimental;
    MaxOverTime = "max_over_time" (Matrix) 0 -> Vector;
    MinOf = "min_of" (Scalar, Scalar) 0 -> Scalar experimental;
    MinOverTime = "min_over_time" (Matrix) 0 -> Vector;
    Minute = "minute" (Vector) 1 -> Vector;
    Month = "month" (Vector) 1 -> Vector;
    Pi = "pi" () 0 -> Scalar;
    PredictLinear = "predict_linear" (Matrix, Scalar) 0 -> Vector;
    PresentOverTime = "present_over_time" (Matrix) 0 -> Vector;
    QuantileOverTime = "quantile_over_time" (Scalar, Matrix) 0 -> Vector;
    Rad = "rad" (Vector) 0 -> Vector;
    Range = "range" () 0 -> Scalar experimental;
    Rate = "rate" (Matrix) 0 -> Vector;
    Resets = "resets" (Matrix) 0 -> Vector;
    Round = "round" (Vector, Scalar) 1 -> Vector;
    Scalar = "scalar" (Vector) 0 -> Scalar;
    Sgn = "sgn" (Vector) 0 -> Vector;
    Sin = "sin" (Vector) 0 -> Vector;
    Sinh = "sinh" (Vector) 0 -> Vector;
    Sort = "sort" (Vector) 0 -> Vector;
    SortByLabel = "sort_by_label" (Vector, String) -1 -> Vector experimental;
    SortByLabelDesc = "sort_by_label_desc" (Vector, String) -1 -> Vector experimental;
    SortDesc = "sort_desc" (Vector) 0 -> Vector;
    Sqrt = "sqrt" (Vector) 0 -> Vector;
    Start = "start" () 0 -> Scalar experimental;
    StartTimestamp = "start_timestamp" (Vector) 0 -> Vector experimental;
    StddevOverTime = "stddev_over_time" (Matrix) 0 -> Vector;
    StdvarOverTime = "stdvar_over_time" (Matrix) 0 -> Vector;
    Step = "step" () 0 -> Scalar experimental;
    SumOverTime = "sum_over_time" (Matrix) 0 -> Vector;
    Tan = "tan" (Vector) 0 -> Vector;
    Tanh = "tanh" (Vector) 0 -> Vector;
    Time = "time" () 0 -> Scalar;
    Timestamp = "timestamp" (Vector) 0 -> Vector;
    TsOfFirstOverTime = "ts_of_first_over_time" (Matrix) 0 -> Vector experimental;
    TsOfLastOverTime = "ts_of_last_over_time" (Matrix) 0 -> Vector experimental;
    TsOfMaxOverTime = "ts_of_max_over_time" (Matrix) 0 -> Vector experimental;
    TsOfMinOverTime = "ts_of_min_over_time" (Matrix) 0 -> Vector experimental;
    Vector = "vector" (Scalar) 0 -> Vector;
    Year = "year" (Vector) 1 -> Vector;
}

impl Function {
    /// Returns whether the result depends on the evaluation time even if every selector in the arguments is pinned by
    /// `@`.
    pub const fn depends_on_time(self) -> bool {
        matches!(
            self,
            Function::DaysInMonth
                | Function::DayOfMonth
                | Function::DayOfWeek
                | Function::DayOfYear
                | Function::Hour
                | Function::Minute
                | Function::Month
                | Function::Year
                | Function::End
                | Function::Start
                | Function::Step
                | Function::Range
                | Function::PredictLinear
                | Function::Time
                | Function::Timestamp
        )
    }
}

impl fmt::Display for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn function_table_is_complete_and_sorted() {
        assert_eq!(Function::ALL.len(), 91);
        assert!(Function::ALL.is_sorted_by_key(|function| function.as_str()));
        assert_eq!(
            Function::ALL
                .iter()
                .filter(|function| function.signature().experimental)
                .count(),
            18
        );
        for &function in Function::ALL {
            assert_eq!(Function::from_name(function.as_str()), Some(function));
        }
    }
}
