//! Go templates in the labels and annotations of alerts, on the `gotmpl` crate.
//!
//! That crate has no methods, and gives nil for a missing map key where Go gives the empty string. So every field
//! access is rewritten into a call of [`functions::field`]. It also never prints floats with an
//! exponent where Go does, so printed values pass [`functions::printable`].

mod time;
mod functions;
#[cfg(test)]
mod tests;

use crate::backend::Failure;
use gotmpl::{
    Value,
    parse::{CommandNode, Expr, ListNode, Node, Parser, PipeNode, Pos, SmolStr},
};
use model::{label::Labels, time::Timestamp};
use promql::value::VectorSample;
use std::{collections::HashMap, fmt, sync::Arc};

const PRELUDE: &str =
    "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}{{$value := .Value}}";
const BUILTINS: &str = "and call eq ge gt html index js le len lt ne not or print printf println slice urlquery";
const FIELD: &str = "_field";
const PRINTABLE: &str = "_printable";
const BOUNDED: &str = "_bounded";
const GROWING: &[&str] = &[
    "print",
    "printf",
    "println",
    "html",
    "js",
    "urlquery",
    "urlQueryEscape",
    "graphLink",
    "tableLink",
];
const MAIN: &str = "_main";

/// The longest template, and the longest output of one.
const BYTES_MAX: usize = 64 << 10;
const RANGE_ITERATIONS_MAX: u64 = 100_000;
/// Distinct queries that the templates of one rule may run per evaluation.
const QUERIES_MAX: usize = 1000;

/// A parsed label or annotation.
pub(crate) enum Template {
    Literal(String),
    Parsed(Box<gotmpl::Template>),
}

/// What templates see besides their sample, during one evaluation of a rule.
#[derive(Default)]
pub(crate) struct Scope {
    pub(crate) at: Timestamp,
    pub(crate) external_labels: Labels,
    pub(crate) external_url: Arc<str>,
    results: HashMap<String, Result<Value, String>>,
    /// The query that the last execution stopped at.
    wanted: Option<String>,
}

impl Scope {
    pub(crate) fn new(at: Timestamp, external_labels: Labels, external_url: Arc<str>) -> Self {
        Self {
            at,
            external_labels,
            external_url,
            ..Self::default()
        }
    }
}

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if !text.contains("{{") {
            return Ok(Self::Literal(text.to_owned()));
        }
        if text.len() > BYTES_MAX {
            return Err(format!("the template exceeds the limit of {BYTES_MAX} bytes"));
        }
        let source = format!("{PRELUDE}{text}");
        let parsed = Parser::new(&source, "{{", "}}").and_then(Parser::parse);
        let (main, defines) = parsed.map_err(|error| error.to_string())?;
        let mut rewriter = Rewriter::default();
        let mut template = gotmpl::Template::new("").max_range_iters(RANGE_ITERATIONS_MAX);
        for (name, mut body) in defines
            .into_iter()
            .map(|define| (define.name, define.body))
            .chain([(MAIN.into(), main)])
        {
            rewriter.list(&mut body)?;
            template = template.add_parse_tree(&name, body);
        }
        for (name, function) in rewriter.used {
            template = template.func(&name, move |arguments| {
                function(arguments).map_err(gotmpl::TemplateError::Exec)
            });
        }
        Ok(Self::Parsed(Box::new(template)))
    }

    /// The text for one sample. As in Prometheus, an error becomes the text. Execution is synchronous, so it stops at
    /// each new `query`, and starts again once the result is in `scope`.
    pub(crate) async fn expand<F: Future<Output = Result<Vec<VectorSample>, Failure>>>(
        &self,
        sample: &VectorSample,
        scope: &mut Scope,
        query: impl Fn(String) -> F,
    ) -> String {
        let template = match self {
            Self::Literal(text) => return text.clone(),
            Self::Parsed(template) => template,
        };
        let data = Value::from_entries([
            ("Labels".to_owned(), functions::label_map(&sample.labels)),
            ("Value".to_owned(), functions::point(&sample.value)),
            (
                "ExternalLabels".to_owned(),
                functions::label_map(&scope.external_labels),
            ),
            ("ExternalURL".to_owned(), Value::String(scope.external_url.clone())),
        ]);
        loop {
            let mut output = Bounded::default();
            let done = functions::within(scope, || template.execute_template_fmt(&mut output, MAIN, &data));
            let error = match (done, scope.wanted.take()) {
                (Ok(()), _) => return output.0,
                (Err(_), Some(_)) if scope.results.len() >= QUERIES_MAX => {
                    format!("the rule exceeds the limit of {QUERIES_MAX} queries")
                }
                (Err(_), Some(expr)) => {
                    let result = query(expr.clone()).await;
                    scope.results.insert(
                        expr,
                        result.map(functions::query_result).map_err(|error| error.to_string()),
                    );
                    continue;
                }
                (Err(error), None) => error.to_string(),
            };
            return format!("<error expanding template: {error}>");
        }
    }
}

#[derive(Default)]
struct Bounded(String);

impl fmt::Write for Bounded {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() + text.len() > BYTES_MAX {
            return Err(fmt::Error);
        }
        self.0.push_str(text);
        Ok(())
    }
}

/// Rewrites field accesses, and rejects unknown functions and variables as Go's parser does.
#[derive(Default)]
struct Rewriter {
    variables: Vec<SmolStr>,
    used: HashMap<SmolStr, functions::Function>,
}

/// The positions in a command, the piped value included, that are printed in their default format.
fn default_formatted(function: &str, command: &[Expr]) -> Vec<usize> {
    match (function, command.get(1)) {
        ("print" | "println" | "html" | "js" | "urlquery", _) => (1..=command.len()).collect(),
        ("printf", Some(Expr::String(_, format))) => {
            let format = format.replace("%%", "");
            let verbs = format.split('%').skip(1).zip(2..);
            verbs
                .filter(|(verb, _)| verb.starts_with('v'))
                .map(|(_, position)| position)
                .collect()
        }
        _ => Vec::new(),
    }
}

impl Rewriter {
    fn call(&mut self, name: &str, function: functions::Function, pos: Pos, argument: Option<Expr>) -> CommandNode {
        self.used.insert(name.into(), function);
        CommandNode {
            pos,
            args: [Expr::Identifier(pos, name.into())]
                .into_iter()
                .chain(argument)
                .collect(),
        }
    }

    fn list(&mut self, list: &mut ListNode) -> Result<(), String> {
        let outer = self.variables.len();
        for node in &mut list.nodes {
            match node {
                Node::List(list) => self.list(list)?,
                Node::Action(action) => {
                    self.pipe(&mut action.pipe)?;
                    if action.pipe.decl.is_empty() {
                        action
                            .pipe
                            .commands
                            .push(self.call(PRINTABLE, functions::printable, action.pos, None));
                    }
                }
                Node::Template(call) => call.pipe.iter_mut().try_for_each(|pipe| self.pipe(pipe))?,
                Node::If(branch) | Node::Range(branch) | Node::With(branch) => {
                    let outer = self.variables.len();
                    self.pipe(&mut branch.pipe)?;
                    self.list(&mut branch.body)?;
                    branch.else_body.iter_mut().try_for_each(|body| self.list(body))?;
                    self.variables.truncate(outer);
                }
                _ => {}
            }
        }
        self.variables.truncate(outer);
        Ok(())
    }

    fn pipe(&mut self, pipe: &mut PipeNode) -> Result<(), String> {
        for command in &mut pipe.commands {
            let is_access = command
                .args
                .iter_mut()
                .map(|expr| self.expr(expr))
                .collect::<Result<Vec<_>, _>>()?;
            // The other arguments of a command that starts with an access are those of a method.
            if let (Some(true), Some(Expr::Pipe(_, access))) = (is_access.first(), command.args.first()) {
                let call = access.commands[0].args.clone();
                command.args.splice(..1, call);
            }
        }
        for mut command in std::mem::take(&mut pipe.commands) {
            let (pos, written) = (command.pos, command.args.len() - 1);
            let name = if let Expr::Identifier(_, name) = &command.args[0] {
                name.clone()
            } else {
                SmolStr::default()
            };
            for index in default_formatted(&name, &command.args) {
                if let Some(argument) = command.args.get_mut(index) {
                    let commands = vec![self.call(PRINTABLE, functions::printable, pos, Some(argument.clone()))];
                    *argument = Expr::Pipe(
                        pos,
                        PipeNode {
                            pos,
                            decl: Vec::new(),
                            commands,
                            is_assign: false,
                        },
                    );
                } else if index == written + 1 && !pipe.commands.is_empty() {
                    pipe.commands
                        .push(self.call(PRINTABLE, functions::printable, pos, None));
                }
            }
            pipe.commands.push(command);
            // A loop or a recursion could otherwise double a string without ever printing it.
            if GROWING.contains(&name.as_str()) {
                pipe.commands.push(self.call(BOUNDED, functions::bounded, pos, None));
            }
        }
        self.variables.extend(pipe.decl.iter().cloned());
        Ok(())
    }

    /// Returns whether `expr` was a field access.
    fn expr(&mut self, expr: &mut Expr) -> Result<bool, String> {
        let pos = expr.pos();
        let (mut receiver, fields) = match expr {
            Expr::Identifier(_, name) => {
                match functions::find(name) {
                    Some(function) => drop(self.used.insert(name.clone(), function)),
                    None if BUILTINS.split(' ').any(|builtin| name == builtin) => {}
                    None => return Err(format!("function {name:?} not defined")),
                }
                return Ok(false);
            }
            Expr::Pipe(_, pipe) => return self.pipe(pipe).map(|()| false),
            Expr::Variable(_, name, _) if name != "$" && !self.variables.contains(name) => {
                return Err(format!("undefined variable {name:?}"));
            }
            Expr::Variable(_, name, fields) => (Expr::Variable(pos, name.clone(), Vec::new()), fields.clone()),
            Expr::Field(_, fields) => (Expr::Dot(pos), fields.clone()),
            Expr::Chain(_, inner, fields) => {
                self.expr(inner)?;
                ((**inner).clone(), fields.clone())
            }
            _ => return Ok(false),
        };
        for field in &fields {
            self.used.insert(FIELD.into(), functions::field);
            let args = vec![
                Expr::Identifier(pos, FIELD.into()),
                receiver,
                Expr::String(pos, field.as_str().into()),
            ];
            let commands = vec![CommandNode { pos, args }];
            receiver = Expr::Pipe(
                pos,
                PipeNode {
                    pos,
                    decl: Vec::new(),
                    commands,
                    is_assign: false,
                },
            );
        }
        *expr = receiver;
        Ok(!fields.is_empty())
    }
}

pub(crate) use functions::expression_link;
