//! Parses Go's template syntax, in time and memory that are linear in the length of the text.

use super::{
    functions::{self, Dialect},
    lex::{Kind, Lexer, SyntaxError, Token},
    literal,
    meter::TEXT_BYTES_MAX,
    syntax::{Call, Command, List, Name, Node, Operand, Pipeline, Term, Tree},
};
use std::collections::HashMap;

/// The variable definitions that Prometheus prepends to every template. Column numbers in error messages include this
/// text.
const PRELUDE: &str =
    "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}{{$value := .Value}}";

/// Maximum combined nesting depth of blocks and parentheses.
const NESTING_MAX: usize = 100;

/// An upper bound for the memory of the tree of `text`.
pub(super) fn tree_bytes(text: &str) -> usize {
    2048 + 64 * text.len().min(TEXT_BYTES_MAX)
}

pub(super) fn parse(text: &str, dialect: Dialect) -> Result<Tree, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("the template exceeds the limit of {TEXT_BYTES_MAX} bytes"));
    }
    let source = match dialect {
        Dialect::Alert => format!("{PRELUDE}{text}"),
        Dialect::Link => text.to_owned(),
    };
    let (main, defined) = Parser::run(&source, dialect)
        .map_err(|SyntaxError { at, message }| format!("line {}: {message}", 1 + source[..at].matches('\n').count()))?;
    Ok(Tree { source, main, defined })
}

type Parsed<T> = Result<T, SyntaxError>;

/// The token that ended a list of nodes.
#[derive(PartialEq, Eq)]
enum Ending {
    Input,
    End,
    /// An `else`. Only the keyword has been consumed, not the rest of its action.
    Else,
}

/// The parser's state within one template definition.
#[derive(Default)]
struct Definition<'t> {
    /// The variables in scope, in the order of their declaration.
    declared: Vec<&'t str>,
    /// How often each name is in `declared`.
    counts: HashMap<&'t str, usize>,
    in_range: bool,
}

struct Parser<'t> {
    lexer: Lexer<'t>,
    dialect: Dialect,
    /// The next token.
    token: Token<'t>,
    nesting: usize,
    definition: Definition<'t>,
    defined: HashMap<Name, List>,
}

impl<'t> Parser<'t> {
    fn run(source: &'t str, dialect: Dialect) -> Parsed<(List, HashMap<Name, List>)> {
        let mut lexer = Lexer::new(source);
        let mut parser = Self {
            token: lexer.next()?,
            lexer,
            dialect,
            nesting: 0,
            definition: Definition::default(),
            defined: HashMap::new(),
        };
        match parser.list()? {
            (main, Ending::Input) => Ok((main, parser.defined)),
            (_, Ending::End) => parser.error("unexpected {{end}}"),
            (_, Ending::Else) => parser.error("unexpected {{else}}"),
        }
    }

    fn error<T>(&self, message: impl Into<String>) -> Parsed<T> {
        Err(SyntaxError {
            at: self.token.at,
            message: message.into(),
        })
    }

    fn unexpected<T>(&self, context: &str) -> Parsed<T> {
        self.error(format!("unexpected {:?} in {context}", self.token.text))
    }

    fn advance(&mut self) -> Parsed<Token<'t>> {
        Ok(std::mem::replace(&mut self.token, self.lexer.next()?))
    }

    fn is_at(&self, text: &str) -> bool {
        self.token.kind != Kind::Text && self.token.text == text
    }

    fn accept(&mut self, text: &str) -> Parsed<bool> {
        match self.is_at(text) {
            true => self.advance().map(|_| true),
            false => Ok(false),
        }
    }

    fn close(&mut self, context: &str) -> Parsed<()> {
        match self.accept("}}")? {
            true => Ok(()),
            false => self.unexpected(context),
        }
    }

    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Parsed<T>) -> Parsed<T> {
        if self.nesting == NESTING_MAX {
            return self.error(format!(
                "the template exceeds the limit of {NESTING_MAX} levels of nesting"
            ));
        }
        self.nesting += 1;
        let parsed = parse(self)?;
        self.nesting -= 1;
        Ok(parsed)
    }

    fn list(&mut self) -> Parsed<(List, Ending)> {
        let mut nodes = Vec::new();
        let ending = loop {
            let token = self.advance()?;
            match (token.kind, self.token.text) {
                (Kind::End, _) => break Ending::Input,
                (Kind::Text, _) => nodes.push(Node::Text(token.text.into())),
                (_, "end") => {
                    self.advance()?;
                    self.close("end")?;
                    break Ending::End;
                }
                (_, "else") => {
                    self.advance()?;
                    break Ending::Else;
                }
                (_, "define") if self.nesting == 0 => {
                    self.advance()?;
                    let name = self.template_name("define clause")?;
                    self.close("define clause")?;
                    self.nested(|parser| parser.define(name))?;
                }
                _ => nodes.push(self.action()?),
            }
        };
        Ok((nodes.into(), ending))
    }

    /// Parses the nodes up to `{{end}}`. An `{{else}}` is an error here.
    fn last_list(&mut self) -> Parsed<List> {
        match self.list()? {
            (list, Ending::End) => Ok(list),
            (_, Ending::Else) => self.error("expected end; found {{else}}"),
            (_, Ending::Input) => self.error("unexpected EOF"),
        }
    }

    /// Parses the optional `else` part of a block whose body ended with `ending`.
    fn otherwise(&mut self, ending: Ending) -> Parsed<List> {
        match ending {
            Ending::Input => self.error("unexpected EOF"),
            Ending::End => Ok(List::default()),
            Ending::Else => self.close("else").and_then(|()| self.last_list()),
        }
    }

    fn action(&mut self) -> Parsed<Node> {
        let keyword = self.token.text;
        if !matches!(
            keyword,
            "if" | "with" | "range" | "template" | "block" | "break" | "continue"
        ) {
            return self.pipeline("command", "}}").map(Node::Action);
        }
        self.advance()?;
        let outer = self.definition.declared.len();
        let node = match keyword {
            "if" | "with" => self.nested(|parser| parser.branch(keyword))?,
            "range" => self.nested(Self::range)?,
            "template" | "block" => return self.call(keyword == "block"),
            _ if !self.definition.in_range => return self.error(format!("{{{{{keyword}}}}} outside {{{{range}}}}")),
            "break" => self.close("{{break}}").map(|()| Node::Break)?,
            _ => self.close("{{continue}}").map(|()| Node::Continue)?,
        };
        for name in self.definition.declared.drain(outer..) {
            self.definition.counts.entry(name).and_modify(|count| *count -= 1);
        }
        Ok(node)
    }

    fn branch(&mut self, keyword: &str) -> Parsed<Node> {
        let mut arms = Vec::new();
        loop {
            let condition = self.pipeline(keyword, "}}")?;
            let (body, ending) = self.list()?;
            arms.push((condition, body));
            if ending != Ending::Else || !self.accept(keyword)? {
                return Ok(Node::Branch {
                    sets_dot: keyword == "with",
                    arms: arms.into(),
                    otherwise: self.otherwise(ending)?,
                });
            }
        }
    }

    fn range(&mut self) -> Parsed<Node> {
        let over = self.pipeline("range", "}}")?;
        let outer = std::mem::replace(&mut self.definition.in_range, true);
        let (body, ending) = self.list()?;
        self.definition.in_range = outer;
        let otherwise = self.otherwise(ending)?;
        Ok(Node::Range { over, body, otherwise })
    }

    fn call(&mut self, is_block: bool) -> Parsed<Node> {
        let context = if is_block { "block clause" } else { "template clause" };
        let (at, name) = (self.token.at, self.template_name(context)?);
        let argument = match !is_block && self.accept("}}")? {
            true => None,
            false => Some(self.pipeline(context, "}}")?),
        };
        if is_block {
            self.nested(|parser| parser.define(name.clone()))?;
        }
        Ok(Node::Call(Box::new(Call { at, name, argument })))
    }

    fn template_name(&mut self, context: &str) -> Parsed<Name> {
        if self.token.kind != Kind::String {
            return self.unexpected(context);
        }
        let name = self.string()?;
        self.advance().map(|_| name)
    }

    fn string(&self) -> Parsed<Name> {
        match literal::string(self.token.text) {
            Some(value) => Ok(value.into()),
            None => self.error(format!("invalid syntax in the string {}", self.token.text)),
        }
    }

    /// Parses the body of a `define`. A definition that has only white space may be repeated and replaced.
    fn define(&mut self, name: Name) -> Parsed<()> {
        let outer = std::mem::take(&mut self.definition);
        let body = self.last_list()?;
        self.definition = outer;
        let is_blank = |list: &List| {
            let is_space = |node: &Node| matches!(node, Node::Text(text) if text.trim().is_empty());
            list.iter().all(is_space)
        };
        if self.defined.get(&name).is_none_or(is_blank) {
            self.defined.insert(name, body);
        } else if !is_blank(&body) {
            return self.error(format!("multiple definition of template {name:?}"));
        }
        Ok(())
    }

    /// Reads a pipeline and the token `end`.
    fn pipeline(&mut self, context: &str, end: &str) -> Parsed<Pipeline> {
        let (at, mut variables, mut assigns) = (self.token.at, Vec::new(), false);
        // Holds a variable token that was consumed as a possible declaration, but turned out to begin the first
        // command.
        let mut first = None;
        while self.token.kind == Kind::Variable {
            let variable = self.advance()?;
            if !matches!(self.token.text, "=" | ":=" | ",") {
                first = Some(variable);
                break;
            }
            variables.push(variable.text.into());
            self.definition.declared.push(variable.text);
            *self.definition.counts.entry(variable.text).or_default() += 1;
            let operator = self.advance()?.text;
            assigns = operator == "=";
            match (operator, context, variables.len(), self.token.kind) {
                (",", "range", 1, Kind::Variable) => {}
                (",", "range", 1, _) => return self.error("range can only initialize variables"),
                (",", ..) => return self.error(format!("too many declarations in {context}")),
                _ => break,
            }
        }
        let mut commands = Vec::new();
        while first.is_some() || !self.accept(end)? {
            let command = self.command(first.take(), context)?;
            let head = &command.head;
            let is_value = head.is_constant() || (matches!(head.term, Term::Dot) && head.fields.is_empty());
            if is_value && !commands.is_empty() {
                return self.error(format!(
                    "non executable command in pipeline stage {}",
                    commands.len() + 1
                ));
            }
            commands.push(command);
        }
        if commands.is_empty() {
            return self.error(format!("missing value for {context}"));
        }
        Ok(Pipeline {
            at,
            variables: variables.into(),
            assigns,
            commands: commands.into(),
        })
    }

    fn command(&mut self, first: Option<Token<'t>>, context: &str) -> Parsed<Command> {
        let at = first.unwrap_or(self.token).at;
        let (head, mut arguments) = (self.operand(first, context)?, Vec::new());
        while !self.is_at("}}") && !self.is_at(")") && !self.accept("|")? {
            if !self.token.follows_space {
                return self.unexpected("operand");
            }
            arguments.push(self.operand(None, "operand")?);
        }
        let arguments = arguments.into();
        Ok(Command { at, head, arguments })
    }

    /// Parses an operand. `first` is its first token, if that was already read.
    fn operand(&mut self, first: Option<Token<'t>>, context: &str) -> Parsed<Operand> {
        let token = first.unwrap_or(self.token);
        let (mut at, mut fields) = (token.at, Vec::new());
        let term = if first.is_none() && self.accept("(")? {
            at = self.token.at;
            Term::Pipeline(self.nested(|parser| parser.pipeline("parenthesized pipeline", ")").map(Box::new))?)
        } else {
            let term = self.term(token, context)?;
            if first.is_none() {
                self.advance()?;
            }
            term
        };
        if token.kind == Kind::Field {
            fields.push(token.text[1..].into());
        }
        let is_selection = |token: Token| token.kind == Kind::Field && !token.follows_space;
        if is_selection(self.token) {
            if token.kind == Kind::Dot
                || !matches!(
                    term,
                    Term::Dot | Term::Variable(_) | Term::Function(_) | Term::Pipeline(_)
                )
            {
                return self.error(format!("unexpected . after term {:?}", token.text));
            }
            at = self.token.at;
        }
        while is_selection(self.token) {
            fields.push(self.advance()?.text[1..].into());
        }
        let fields = fields.into();
        Ok(Operand { at, term, fields })
    }

    fn term(&self, token: Token<'t>, context: &str) -> Parsed<Term> {
        let number = |value| Term::Number {
            written: token.text.into(),
            value,
        };
        let term = match (token.kind, token.text) {
            (Kind::Dot | Kind::Field, _) => Ok(Term::Dot),
            (Kind::Word, "nil") => Ok(Term::Nil),
            (Kind::Word, "true" | "false") => Ok(Term::Bool(token.text == "true")),
            (Kind::Word, name) => match functions::find(name).filter(|function| self.dialect.has(function)) {
                Some(function) => Ok(Term::Function(function.name)),
                None => Err(format!("function {name:?} not defined")),
            },
            (Kind::Variable, name) => match self.definition.counts.get(name) {
                None | Some(0) if name != "$" => Err(format!("undefined variable {name:?}")),
                _ => Ok(Term::Variable(name.into())),
            },
            (Kind::Number, text) => literal::number(text).map(number),
            (Kind::Char, text) => {
                (literal::character(text).map(number)).ok_or_else(|| format!("malformed character constant: {text}"))
            }
            (Kind::String, text) => Ok(Term::String {
                written: text.into(),
                value: self.string()?,
            }),
            _ => return self.unexpected(context),
        };
        term.or_else(|message| self.error(message))
    }
}
