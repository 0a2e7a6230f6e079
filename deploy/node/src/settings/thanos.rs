//! Settings that make a process behave like the Thanos component that it replaces.

use clap::Args;

/// Whether `flag` is one that every command of Thanos uses.
pub(crate) fn is_compat_flag(flag: &str) -> bool {
    flag == "compat.thanos"
}

/// Flags of a Thanos command line.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Thanos compatibility")]
#[non_exhaustive]
pub struct ThanosSettings {
    /// Show and store labels and tenants as the Thanos component of this name does. On by default if the command line
    /// has a flag that only Thanos knows
    #[arg(long = "compat.thanos", env = "NARTHEX_COMPAT_THANOS", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub is_thanos: bool,
}
