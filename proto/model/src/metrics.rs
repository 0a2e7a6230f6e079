//! Declares the metrics that a component exports about itself.

/// Declares a struct of metric handles, and `register`, which creates them in a registry of `prometheus_client`.
///
/// A field is written `field: Type as "name"`, and its doc comment is the help text. `in Unit` may follow to add a
/// unit, and `= value` for a handle that has no default.
#[macro_export]
macro_rules! metrics {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $metrics:ident {$(
            $(#[doc = $help:literal])+
            $access:vis $field:ident: $handle:ty as $name:literal $(in $unit:ident)? $(= $value:expr)?,
        )+}
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone)]
        $visibility struct $metrics {$(
            $(#[doc = $help])+
            $access $field: $handle,
        )+}

        impl $metrics {
            fn register(registry: &mut ::prometheus_client::registry::Registry) -> Self {
                let metrics = Self { $($field: $crate::metrics!(@new $($value)?),)+ };
                $($crate::metrics!(@add registry, $name, concat!($($help),+).trim(), metrics.$field $(, $unit)?);)+
                metrics
            }
        }
    };
    (@new) => { Default::default() };
    (@new $value:expr) => { $value };
    (@add $registry:ident, $name:expr, $help:expr, $handle:expr) => {
        $registry.register($name, $help, $handle.clone())
    };
    (@add $registry:ident, $name:expr, $help:expr, $handle:expr, $unit:ident) => {
        $registry.register_with_unit($name, $help, ::prometheus_client::registry::Unit::$unit, $handle.clone())
    };
}
