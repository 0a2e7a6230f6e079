//! The PromQL lexer, parser, planner, operators and functions. Reads data only through the `Select` trait.

pub mod format;
pub mod ast;
mod lex;
pub mod parse;
pub mod print;
pub mod series;
pub mod value;
pub mod query;
mod annotation;
mod plan;
mod function;
mod operator;
pub mod engine;
pub mod script;
