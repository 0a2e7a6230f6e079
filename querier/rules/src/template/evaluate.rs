//! Executes a syntax tree as Go's `text/template` does, with its error messages.

use super::{
    functions::{self, ANY, Environment, Function},
    literal::Number,
    meter::{Buffer, Meter, Outcome, Stop, fail},
    printf::Printer,
    syntax::{Call, Command, Node, Operand, Pipeline, Term, Tree},
    time,
    value::{Alert, IntType, SAMPLE_TYPE, SAMPLES_TYPE, Value},
};
use promql::{format::quote, value::VectorSample};
use std::{fmt, rc::Rc};

/// Maximum combined nesting depth of blocks, pipelines and template calls. It bounds stack usage.
const DEPTH_MAX: usize = 300;

/// Executes the template `tree` for one sample and returns its output. `name` identifies the template in error
/// messages.
pub(super) fn evaluate(
    tree: &Tree,
    name: &str,
    sample: &VectorSample,
    environment: &mut Environment,
    meter: &mut Meter,
) -> Outcome<String> {
    let dot = Value::Alert(Rc::new(Alert {
        labels: sample.labels.clone(),
        external_labels: environment.external_labels.clone(),
        external_url: Value::string(&environment.external_url, meter)?,
        value: Value::point(&sample.value),
    }));
    execute(tree, name, dot, environment, meter)
}

/// Like [`evaluate`], for any data.
pub(super) fn execute(
    tree: &Tree,
    name: &str,
    dot: Value,
    environment: &mut Environment,
    meter: &mut Meter,
) -> Outcome<String> {
    let mut evaluator = Evaluator {
        tree,
        environment,
        meter,
        out: Buffer::default(),
        variables: vec![("$", dot.clone())],
        frame: 0,
        depth: 0,
        template: name,
        position: (0, &""),
    };
    match evaluator.list(&tree.main, &dot) {
        Ok(_) => Ok(evaluator.out.into_string()),
        Err(Stop::Error(message)) => {
            let (at, context) = evaluator.position;
            let before = &tree.source[..at];
            let (line, column) = (
                1 + before.matches('\n').count(),
                at - before.rfind('\n').map_or(0, |at| at + 1),
            );
            let (template, context) = (quote(evaluator.template), super::abbreviated(context.to_string(), 256));
            evaluator.meter.scan(at)?;
            fail(format!(
                "template: {name}:{line}:{column}: executing {template} at <{context}>: {message}"
            ))
        }
        Err(other) => Err(other),
    }
}

/// How a list of nodes ended.
#[derive(PartialEq, Eq)]
enum Flow {
    Done,
    Break,
    Continue,
}

/// A location for error messages: a byte offset in the template source, and the syntax node at that offset.
type Position<'t> = (usize, &'t dyn fmt::Display);

/// The arguments of a command: those written after the function or method name, and the one piped in.
#[derive(Clone, Copy)]
struct Given<'t, 'v> {
    written: &'t [Operand],
    /// The result of the previous command in the pipeline, which is passed as the last argument.
    piped: Option<&'v Value>,
}

impl Given<'_, '_> {
    const NONE: Self = Self {
        written: &[],
        piped: None,
    };

    fn count(self) -> usize {
        self.written.len() + usize::from(self.piped.is_some())
    }
}

/// The state of a template's execution. After an error, `template` and `position` tell where it occurred.
struct Evaluator<'t, 'e, 'm> {
    tree: &'t Tree,
    environment: &'e mut Environment,
    meter: &'e mut Meter<'m>,
    out: Buffer,
    variables: Vec<(&'t str, Value)>,
    /// Index in `variables` of the first variable that belongs to the currently executing template.
    frame: usize,
    depth: usize,
    template: &'t str,
    position: Position<'t>,
}

impl<'t> Evaluator<'t, '_, '_> {
    fn descend(&mut self) -> Outcome<()> {
        self.depth += 1;
        match self.depth <= DEPTH_MAX {
            true => self.meter.step(1),
            false => fail(format!("the template exceeds the depth limit of {DEPTH_MAX}")),
        }
    }

    fn list(&mut self, nodes: &'t [Node], dot: &Value) -> Outcome<Flow> {
        self.descend()?;
        let mut flow = Flow::Done;
        for node in nodes {
            flow = self.node(node, dot)?;
            if flow != Flow::Done {
                break;
            }
        }
        self.depth -= 1;
        Ok(flow)
    }

    fn node(&mut self, node: &'t Node, dot: &Value) -> Outcome<Flow> {
        let outer = self.variables.len();
        let flow = match node {
            Node::Text(text) => self
                .meter
                .step(1)
                .and_then(|()| self.out.push(text))
                .map(|()| Flow::Done),
            Node::Action(pipeline) => return self.action(pipeline, dot),
            Node::Call(call) => return self.call_template(call, dot),
            Node::Branch {
                sets_dot,
                arms,
                otherwise,
            } => self.branch(*sets_dot, arms, otherwise, dot),
            Node::Range { over, body, otherwise } => match self.range(over, body, dot)? {
                true => Ok(Flow::Done),
                // As in Go, a `break` in the `else` part ends this range, not the outer one.
                false => self
                    .list(otherwise, dot)
                    .map(|flow| if flow == Flow::Break { Flow::Done } else { flow }),
            },
            Node::Break => Ok(Flow::Break),
            Node::Continue => Ok(Flow::Continue),
        };
        self.variables.truncate(outer);
        flow
    }

    fn action(&mut self, pipeline: &'t Pipeline, dot: &Value) -> Outcome<Flow> {
        let value = self.pipeline(pipeline, dot)?;
        if pipeline.variables.is_empty() {
            Printer::new(&mut self.out, self.meter).action(&value)?;
        }
        Ok(Flow::Done)
    }

    fn branch(
        &mut self,
        sets_dot: bool,
        arms: &'t [(Pipeline, Box<[Node]>)],
        otherwise: &'t [Node],
        dot: &Value,
    ) -> Outcome<Flow> {
        for (condition, body) in arms {
            let value = self.pipeline(condition, dot)?;
            if value.is_true() {
                return self.list(body, if sets_dot { &value } else { dot });
            }
        }
        self.list(otherwise, dot)
    }

    /// Runs `body` for each element of a `range`. Returns whether there was any.
    fn range(&mut self, over: &'t Pipeline, body: &'t [Node], dot: &Value) -> Outcome<bool> {
        let items = self.pipeline(over, dot)?.dereferenced();
        self.check_iterable(&items, over.variables.len())?;
        let (outer, mut index) = (self.variables.len(), 0);
        loop {
            let element = match items {
                Value::Int(count, kind) => (index < count).then_some((Value::Nil, Value::Int(index, kind))),
                _ => items.element(index as usize, self.meter)?,
            };
            let Some((key, element)) = element else {
                return Ok(index > 0);
            };
            for (name, value) in over.variables.iter().rev().zip([element.clone(), key]) {
                *self.variable(name)? = value;
            }
            let flow = self.list(body, &element)?;
            self.variables.truncate(outer);
            if flow == Flow::Break {
                return Ok(true);
            }
            index += 1;
        }
    }

    fn check_iterable(&mut self, items: &Value, variables: usize) -> Outcome<()> {
        let (before, after) = match items {
            Value::Int(..) if variables > 1 => ("can't use", " to iterate over more than one variable"),
            Value::Nil | Value::Int(..) => return Ok(()),
            _ if items.length().is_some() && items.as_str().is_none() => return Ok(()),
            _ => ("range can't iterate over", ""),
        };
        let mut text = Buffer::default();
        Printer::new(&mut text, self.meter).action(items)?;
        fail(format!("{before} {}{after}", &*text))
    }

    fn call_template(&mut self, call: &'t Call, dot: &Value) -> Outcome<Flow> {
        self.position = (call.at, call);
        self.meter.scan(call.name.len())?;
        let Some(body) = self.tree.defined.get(&call.name) else {
            return fail(format!("template {} not defined", quote(&call.name)));
        };
        let dot = match &call.argument {
            Some(argument) => self.pipeline(argument, dot)?,
            None => Value::Nil,
        };
        let outer = (self.frame, self.template);
        (self.frame, self.template) = (self.variables.len(), &call.name);
        self.declare("$", dot.clone())?;
        self.list(body, &dot)?;
        self.variables.truncate(self.frame);
        (self.frame, self.template) = outer;
        Ok(Flow::Done)
    }

    fn declare(&mut self, name: &'t str, value: Value) -> Outcome<()> {
        const VARIABLES_MAX: usize = 10_000;
        if self.variables.len() == VARIABLES_MAX {
            return fail(format!("the template exceeds the limit of {VARIABLES_MAX} variables"));
        }
        self.variables.push((name, value));
        Ok(())
    }

    fn variable(&mut self, name: &str) -> Outcome<&mut Value> {
        let variables = &mut self.variables[self.frame..];
        self.meter.scan(variables.len() * (1 + name.len() / 16))?;
        match variables.iter_mut().rfind(|(other, _)| *other == name) {
            Some((_, value)) => Ok(value),
            None => fail(format!("undefined variable: {name}")),
        }
    }

    fn pipeline(&mut self, pipeline: &'t Pipeline, dot: &Value) -> Outcome<Value> {
        self.position = (pipeline.at, pipeline);
        self.descend()?;
        let mut piped = None;
        for command in &pipeline.commands {
            piped = Some(self.command(command, piped.as_ref(), dot)?);
        }
        let value = piped.unwrap_or(Value::Nil);
        for name in &pipeline.variables {
            match pipeline.assigns {
                true => *self.variable(name)? = value.clone(),
                false => self.declare(name, value.clone())?,
            }
        }
        self.depth -= 1;
        Ok(value)
    }

    fn command(&mut self, command: &'t Command, piped: Option<&Value>, dot: &Value) -> Outcome<Value> {
        let (head, written) = (&command.head, &*command.arguments);
        let given = Given { written, piped };
        match (&head.term, head.fields.is_empty()) {
            (Term::Function(name), true) => {
                self.position = (head.at, head);
                self.call_function(name, (command.at, command), given, dot)
            }
            (term, true) if given.count() > 0 || matches!(term, Term::Nil) => {
                if !matches!(term, Term::Pipeline(_)) {
                    self.position = (head.at, head);
                }
                match given.count() {
                    0 => fail("nil is not a command"),
                    _ => fail(format!("can't give argument to non-function {head}")),
                }
            }
            _ => self.operand(head, given, dot),
        }
    }

    /// Evaluates an operand. The `given` arguments go to its last field, which must then be a method.
    fn operand(&mut self, operand: &'t Operand, given: Given<'t, '_>, dot: &Value) -> Outcome<Value> {
        let position: Position = (operand.at, operand);
        self.position = position;
        self.meter.step(1)?;
        let value = match &operand.term {
            Term::Pipeline(pipeline) => self.pipeline(pipeline, dot),
            Term::Function(name) => self.call_function(name, position, Given::NONE, dot),
            Term::Dot => Ok(dot.clone()),
            term => self.simple_term(term),
        }?;
        match operand.fields.is_empty() {
            true => Ok(value),
            false => self.select(value, operand, given, dot),
        }
    }

    fn simple_term(&mut self, term: &Term) -> Outcome<Value> {
        match term {
            Term::Variable(name) => self.variable(name).cloned(),
            Term::String { value, .. } => Value::string(value, self.meter),
            Term::Number { value, written } => match *value {
                Number::Int(value) => Ok(Value::int(value)),
                Number::Float(value) => Ok(Value::Float(value)),
                Number::TooLarge => fail(format!("{written} overflows int")),
            },
            Term::Bool(value) => Ok(Value::Bool(*value)),
            _ => Ok(Value::Nil),
        }
    }

    /// Evaluates the chain of fields and methods of `operand`, such as `.A.B`, starting from `value`.
    fn select(&mut self, mut value: Value, operand: &'t Operand, given: Given<'t, '_>, dot: &Value) -> Outcome<Value> {
        // Whether the value came from a field or a map of type `any`.
        let mut is_interface = false;
        for (index, name) in operand.fields.iter().enumerate() {
            self.meter.step(1)?;
            let given = if index + 1 == operand.fields.len() {
                given
            } else {
                Given::NONE
            };
            let from_interface = matches!(
                (&value, &**name),
                (Value::Arguments(_), _) | (Value::Alert(_) | Value::Sample(..), "Value")
            );
            value = match time::parameters(&value, name) {
                Some(parameters) => {
                    let arguments = self.arguments(name, parameters, false, given, dot)?;
                    let result = time::call(&value, name, &arguments, self.meter);
                    self.returned(result, name, (operand.at, operand))?
                }
                None => self.member(&value, is_interface, name, given.count() > 0)?,
            };
            is_interface = from_interface;
        }
        Ok(value)
    }

    /// Returns the member `name` of `value`: a field, a map entry, or the result of a method without parameters.
    fn member(&mut self, value: &Value, is_interface: bool, name: &str, has_arguments: bool) -> Outcome<Value> {
        let (entry, field) = (value.entry(name, self.meter)?, value.field(name, self.meter)?);
        match (value, entry, field) {
            (Value::Nil, ..) if is_interface => fail(format!("nil pointer evaluating {ANY}.{name}")),
            (Value::Nil, ..) => Ok(Value::Nil),
            (_, Some(_), _) if has_arguments => fail(format!("{name} is not a method but has arguments")),
            (.., Some(_)) if has_arguments => fail(format!("{name} has arguments but cannot be invoked as function")),
            (_, Some(member), _) | (.., Some(member)) => Ok(member),
            (Value::Histogram(_) | Value::Int(_, IntType::Month | IntType::Weekday), ..)
                if name == "String" && !has_arguments =>
            {
                functions::call("print", std::slice::from_ref(value), self.environment, self.meter)
            }
            _ => {
                let type_name = if is_interface { ANY } else { value.type_name() };
                fail(format!("can't evaluate field {name} in type {type_name}"))
            }
        }
    }

    /// Calls a function. An error of the function itself is reported at `position`.
    fn call_function(
        &mut self,
        name: &str,
        position: Position<'t>,
        given: Given<'t, '_>,
        dot: &Value,
    ) -> Outcome<Value> {
        let Some(Function {
            parameters,
            is_variadic,
            ..
        }) = functions::find(name)
        else {
            return fail(format!("function {name:?} not defined"));
        };
        if matches!(name, "and" | "or") && given.count() > 0 {
            let mut last = Value::Nil;
            for operand in given.written {
                last = self.operand(operand, Given::NONE, dot)?;
                if last.is_true() == (name == "or") {
                    return Ok(last);
                }
            }
            return Ok(given.piped.cloned().unwrap_or(last));
        }
        let arguments = self.arguments(name, parameters, *is_variadic, given, dot)?;
        let result = functions::call(name, &arguments, self.environment, self.meter);
        self.returned(result, name, position)
    }

    fn returned(&mut self, result: Outcome<Value>, name: &str, position: Position<'t>) -> Outcome<Value> {
        match result {
            Err(Stop::Error(reason)) => {
                self.position = position;
                fail(format!("error calling {name}: {reason}"))
            }
            other => other,
        }
    }

    /// Evaluates the arguments of a call, and checks their number and types.
    fn arguments(
        &mut self,
        name: &str,
        parameters: &[&str],
        is_variadic: bool,
        given: Given<'t, '_>,
        dot: &Value,
    ) -> Outcome<Vec<Value>> {
        check_count(name, parameters.len(), is_variadic, given)?;
        let _memory = self.meter.allocate(given.count() * size_of::<Value>(), || ())?;
        let parameter = |index| parameters.get(index).copied().unwrap_or(ANY);
        let mut arguments = Vec::with_capacity(given.count());
        for (index, operand) in given.written.iter().enumerate() {
            let value = self.operand(operand, Given::NONE, dot)?;
            arguments.push(match operand.is_constant() {
                true => convert_constant(value, operand, parameter(index))?,
                false => convert(value, parameter(index))?,
            });
        }
        if let Some(piped) = given.piped {
            arguments.push(convert(piped.clone(), parameter(arguments.len()))?);
        }
        Ok(arguments)
    }
}

fn check_count(name: &str, wanted: usize, is_variadic: bool, given: Given) -> Outcome<()> {
    let (count, written) = (given.count(), given.written.len());
    match is_variadic {
        true if count < wanted => fail(format!(
            "wrong number of args for {name}: want at least {wanted} got {written}"
        )),
        false if count != wanted => fail(format!("wrong number of args for {name}: want {wanted} got {count}")),
        _ => Ok(()),
    }
}

fn can_be_nil(parameter: &str) -> bool {
    matches!(parameter, ANY | SAMPLE_TYPE | SAMPLES_TYPE)
}

/// Converts a constant argument to the type of its `parameter`, as Go does for untyped constants. Fails if that is
/// impossible.
fn convert_constant(value: Value, operand: &Operand, parameter: &str) -> Outcome<Value> {
    let int_type = match parameter {
        "int" => Some(IntType::Int),
        "time.Duration" => Some(IntType::Duration),
        _ => None,
    };
    match (&value, parameter, int_type) {
        (Value::Nil, ..) if can_be_nil(parameter) => Ok(value),
        (Value::Nil, ..) => fail(format!("cannot assign nil to {parameter}")),
        (_, ANY, _) | (Value::String(_), "string", _) => Ok(value),
        (_, "string", _) => fail(format!("expected string; found {operand}")),
        (Value::Int(number, _), _, Some(kind)) => Ok(Value::Int(*number, kind)),
        (Value::Float(number), _, Some(kind)) if *number as i64 as f64 == *number => {
            Ok(Value::Int(*number as i64, kind))
        }
        (.., Some(_)) => fail(format!("expected integer; found {operand}")),
        _ => fail(format!("can't handle {operand} for arg of type {parameter}")),
    }
}

fn convert(value: Value, parameter: &str) -> Outcome<Value> {
    let type_name = value.type_name();
    match value {
        Value::Nil if can_be_nil(parameter) => Ok(value),
        Value::Nil => fail(format!("invalid value; expected {parameter}")),
        _ if parameter == ANY || parameter == type_name => Ok(value),
        _ if type_name.strip_prefix('*') == Some(parameter) => Ok(value.dereferenced()),
        _ => fail(format!("wrong type for value; expected {parameter}; got {type_name}")),
    }
}
