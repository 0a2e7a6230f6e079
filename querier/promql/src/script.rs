//! Runs Prometheus's `.test` scripts, which load series, evaluate expressions and compare the results.
//!
//! Used by `narthex tools promqltest` and the language tests. A [`Target`] stores series and evaluates queries; [`run`]
//! uses the engine over in-memory series. Each `eval` counts once and passes only if all its variants do: as written,
//! as the middle step of a range query, and evaluated at other times with every selector pinned by `@`.

mod command;
mod compare;
mod eval;
mod memory;
mod nhcb;
mod variant;

pub use command::expressions;
pub use memory::Memory;

use crate::engine::{Cancel, Engine, EngineOptions, Query, QueryError, QueryResult};
use command::Command;
use futures::executor::block_on;
use model::label::Labels;
use model::sample::SampleBuffer;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The outcome of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptReport {
    /// The script's name, as given by the caller.
    pub name: String,
    /// Number of evaluations that met all expectations.
    pub passed: usize,
    /// Number of failed evaluations and of commands that could not be run.
    pub failed: usize,
    /// The details of each failure.
    pub failures: Vec<Failure>,
}

impl ScriptReport {
    /// Returns whether there were no failures.
    pub fn is_success(&self) -> bool {
        self.failures.is_empty()
    }
}

/// A failed command of a script.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {expression}: {reason}")]
pub struct Failure {
    /// The command's 1-based line number.
    pub line: usize,
    /// The expression, or the command when it has none.
    pub expression: String,
    /// The error or mismatch.
    pub reason: String,
}

/// A series to be stored.
#[derive(Debug, Clone, PartialEq)]
pub struct LoadedSeries {
    /// The series' labels.
    pub labels: Labels,
    /// The series' samples.
    pub samples: SampleBuffer,
}

/// The system under test, which stores series and evaluates queries.
pub trait Target {
    /// Removes all series.
    fn clear(&mut self) -> Result<(), String>;

    /// Stores series and makes them visible to subsequent queries.
    fn load(&mut self, series: Vec<LoadedSeries>) -> Result<(), String>;

    /// Evaluates a query over the loaded series.
    fn evaluate(&mut self, query: &Query) -> Result<QueryResult, QueryError>;
}

/// A target that runs the engine over in-memory series.
struct MemoryEngine {
    engine: Engine,
    memory: Memory,
}

impl Target for MemoryEngine {
    fn clear(&mut self) -> Result<(), String> {
        self.memory = Memory::new();
        Ok(())
    }

    fn load(&mut self, series: Vec<LoadedSeries>) -> Result<(), String> {
        series.into_iter().try_for_each(|series| self.memory.load(series))
    }

    fn evaluate(&mut self, query: &Query) -> Result<QueryResult, QueryError> {
        let prepared = self.engine.prepare(query)?;
        block_on(prepared.load(&self.memory))?.evaluate(&Cancel::never())
    }
}

/// Runs a script on the engine over in-memory series, with all language features enabled.
pub fn run(name: &str, text: &str) -> ScriptReport {
    let engine = Engine::new(EngineOptions::everything());
    run_on(
        name,
        text,
        &mut MemoryEngine {
            engine,
            memory: Memory::new(),
        },
    )
}

/// Runs a script on a target. A panic during an evaluation is reported as that evaluation's failure.
pub fn run_on(name: &str, text: &str, target: &mut dyn Target) -> ScriptReport {
    let mut report = ScriptReport {
        name: name.to_owned(),
        passed: 0,
        failed: 0,
        failures: Vec::new(),
    };
    let _ = target.clear();
    for command in command::parse(text) {
        let outcome = match command {
            Err(failure) => Err(failure),
            Ok(Command::Clear { line }) => target.clear().map_err(|reason| failure(line, "clear", reason)),
            Ok(Command::Load { line, series }) => target.load(series).map_err(|reason| failure(line, "load", reason)),
            Ok(Command::Eval(eval)) => {
                let checked = catch_unwind(AssertUnwindSafe(|| eval::check(&eval, target)))
                    .unwrap_or_else(|panic| Err(format!("the engine panicked: {}", panic_text(&*panic))));
                report.passed += usize::from(checked.is_ok());
                checked.map_err(|reason| failure(eval.line, &eval.text, reason))
            }
        };
        report.failed += usize::from(outcome.is_err());
        report.failures.extend(outcome.err());
    }
    report
}

fn failure(line: usize, expression: &str, reason: String) -> Failure {
    Failure {
        line,
        expression: expression.to_owned(),
        reason,
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or(panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("without a message")
}

#[cfg(test)]
mod tests;
