//! The syntax tree of a template. It prints as Go prints it in error messages.

use super::literal::Number;
use std::{collections::HashMap, fmt};

pub(super) type Name = Box<str>;
pub(super) type List = Box<[Node]>;

/// A parsed template.
pub(super) struct Tree {
    /// The template's source text, which the `at` offsets of the nodes refer to.
    pub(super) source: String,
    pub(super) main: List,
    pub(super) defined: HashMap<Name, List>,
}

pub(super) enum Node {
    Text(Name),
    Action(Pipeline),
    /// `if` or `with`, with one arm for each `else if` or `else with`.
    Branch {
        sets_dot: bool,
        arms: Box<[(Pipeline, List)]>,
        otherwise: List,
    },
    Range {
        over: Pipeline,
        body: List,
        otherwise: List,
    },
    Call(Box<Call>),
    Break,
    Continue,
}

/// `{{template "name" argument}}`
pub(super) struct Call {
    pub(super) at: usize,
    pub(super) name: Name,
    pub(super) argument: Option<Pipeline>,
}

pub(super) struct Pipeline {
    pub(super) at: usize,
    pub(super) variables: Box<[Name]>,
    /// Whether the variables are assigned with `=` rather than declared.
    pub(super) assigns: bool,
    pub(super) commands: Box<[Command]>,
}

pub(super) struct Command {
    pub(super) at: usize,
    pub(super) head: Operand,
    pub(super) arguments: Box<[Operand]>,
}

/// A term and the fields that are selected from it.
pub(super) struct Operand {
    pub(super) at: usize,
    pub(super) term: Term,
    pub(super) fields: Box<[Name]>,
}

pub(super) enum Term {
    Nil,
    Bool(bool),
    Number { written: Name, value: Number },
    String { written: Name, value: Name },
    Dot,
    Variable(Name),
    Function(&'static str),
    Pipeline(Box<Pipeline>),
}

impl Operand {
    pub(super) fn is_constant(&self) -> bool {
        matches!(
            self.term,
            Term::Nil | Term::Bool(_) | Term::Number { .. } | Term::String { .. }
        )
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{{template {}", promql::format::quote(&self.name))?;
        self.argument.iter().try_for_each(|argument| write!(f, " {argument}"))?;
        f.write_str("}}")
    }
}

impl fmt::Display for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.variables.is_empty() {
            let operator = if self.assigns { "=" } else { ":=" };
            write!(f, "{} {operator} ", self.variables.join(", "))?;
        }
        for (index, command) in self.commands.iter().enumerate() {
            write!(f, "{}{command}", if index > 0 { " | " } else { "" })?;
        }
        Ok(())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, operand) in std::iter::once(&self.head).chain(&self.arguments).enumerate() {
            f.write_str(if index > 0 { " " } else { "" })?;
            match operand.term {
                Term::Pipeline(_) if operand.fields.is_empty() => write!(f, "({operand})")?,
                _ => write!(f, "{operand}")?,
            }
        }
        Ok(())
    }
}

impl fmt::Display for Operand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.term, self.fields.is_empty()) {
            (Term::Nil, _) => f.write_str("nil"),
            (Term::Bool(value), _) => write!(f, "{value}"),
            (Term::Number { written, .. } | Term::String { written, .. } | Term::Variable(written), _) => {
                f.write_str(written)
            }
            (Term::Function(name), _) => f.write_str(name),
            (Term::Dot, true) => f.write_str("."),
            (Term::Dot, false) => Ok(()),
            (Term::Pipeline(pipeline), true) => write!(f, "{pipeline}"),
            (Term::Pipeline(pipeline), false) => write!(f, "({pipeline})"),
        }?;
        self.fields.iter().try_for_each(|field| write!(f, ".{field}"))
    }
}
