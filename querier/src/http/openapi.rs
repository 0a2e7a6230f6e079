//! The OpenAPI document, generated from the catalogue of calls.

use super::catalogue::{BodyKind, CALLS, Call, ERROR, Kind, Parameter, ResponseKind, Shape, Verb};
use crate::{service::Querier, status::OtherCall};
use ::http::{StatusCode, header};
use axum::{
    extract::State,
    response::{IntoResponse, Response},
};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) async fn document(State(querier): State<Arc<Querier>>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/yaml; charset=utf-8"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    let document = describe(&querier.status.version(), &querier.status.other_calls());
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    match serde_saphyr::to_string_with_options(&document, options) {
        Ok(yaml) => (headers, yaml.lines().map(quote_path).collect::<String>()).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Quotes the path if this YAML line is a key of `paths`, so that scripts that search the text for quoted paths keep
/// working.
fn quote_path(line: &str) -> String {
    match line.strip_prefix("  /").and_then(|rest| rest.strip_suffix(':')) {
        Some(path) => format!("  \"/{path}\":\n"),
        None => format!("{line}\n"),
    }
}

#[derive(Serialize)]
struct Document {
    openapi: &'static str,
    info: Value,
    tags: Vec<Value>,
    #[serde(serialize_with = "in_catalogue_order")]
    paths: Vec<(&'static str, Value)>,
    components: Value,
}

fn in_catalogue_order<S: Serializer>(paths: &[(&str, Value)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(paths.iter().map(|(path, item)| (path, item)))
}

fn describe(version: &str, others: &[OtherCall]) -> Document {
    let about = "The HTTP API of Narthex. The Prometheus query API is also served below /prometheus.";
    let mut tags = Vec::new();
    for tag in CALLS
        .iter()
        .map(|call| call.tag)
        .chain(others.iter().map(|call| call.tag))
    {
        let tag = json!({"name": tag});
        if !tags.contains(&tag) {
            tags.push(tag);
        }
    }
    let paths = CALLS.iter().map(|call| (call.path, describe_path(call)));
    let others = others.iter().map(|call| (call.path, describe_other(call)));
    Document {
        openapi: "3.1.0",
        info: json!({"title": "Narthex API", "description": about, "version": version}),
        tags,
        paths: paths.chain(others).collect(),
        components: json!({"schemas": {"Error": schema(&ERROR)}}),
    }
}

fn operation(method: &str, path: &str, tag: &str, about: &str, parameters: Vec<Value>, responses: Value) -> Value {
    let name = path.replace(['{', '}'], "").replace("/api/v1", "");
    let id = format!("{method}{}", name.replace(['/', '.'], "-"));
    let mut operation = json!({"operationId": id, "tags": [tag], "summary": about, "responses": responses});
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    operation
}

fn describe_path(call: &Call) -> Value {
    let describe = |verb: &Verb| {
        let in_body = *verb != Verb::Get && call.body == BodyKind::Form;
        let in_url = |parameter: &&Parameter| !in_body || parameter.kind == Kind::Path;
        let parameters = call.parameters().filter(in_url).map(describe_parameter).collect();
        let mut operation = operation(
            verb.as_str(),
            call.path,
            call.tag,
            call.about,
            parameters,
            responses(call),
        );
        match call.body {
            BodyKind::Form if in_body && !call.parameters.is_empty() => operation["requestBody"] = describe_form(call),
            BodyKind::Message(media_type) => operation["requestBody"] = describe_message(media_type),
            BodyKind::Form => {}
        }
        (verb.as_str(), operation)
    };
    call.verbs.iter().map(describe).collect()
}

/// Returns the OpenAPI path item for a call that another component serves.
fn describe_other(call: &OtherCall) -> Value {
    let variable = |part: &str| {
        let name = part.strip_prefix('{')?.strip_suffix('}')?;
        Some(json!({"name": name, "in": "path", "required": true, "schema": schema(&Shape::Text)}))
    };
    let describe_response = |&(code, about, media_type): &(&'static str, &str, &str)| match media_type {
        "" => (code, json!({"description": about})),
        _ => (code, response(about, media_type, json!({}))),
    };
    let describe = |&method: &&'static str| {
        let parameters = call.path.split('/').filter_map(variable).collect();
        let responses = call.answers.iter().map(describe_response).collect();
        let mut operation = operation(method, call.path, call.tag, call.about, parameters, responses);
        if method != "get" && !call.body.is_empty() {
            operation["requestBody"] = describe_message(call.body);
        }
        (method, operation)
    };
    call.methods.iter().map(describe).collect()
}

fn describe_message(media_type: &str) -> Value {
    json!({"required": true, "content": {media_type: {"schema": {"type": "string", "format": "binary"}}}})
}

fn describe_parameter(parameter: &Parameter) -> Value {
    let in_path = parameter.kind == Kind::Path;
    let mut described = json!({
        "name": parameter.name,
        "in": if in_path { "path" } else { "query" },
        "required": in_path || parameter.required,
        "description": parameter.about,
        "schema": parameter_schema(parameter),
    });
    if !parameter.example.is_empty() {
        described["example"] = example(parameter);
    }
    described
}

/// Describes the call's parameters as a form body.
fn describe_form(call: &Call) -> Value {
    let (mut properties, mut examples, mut required) = (json!({}), json!({}), Vec::new());
    for parameter in call.parameters().filter(|parameter| parameter.kind != Kind::Path) {
        properties[parameter.name] = parameter_schema(parameter);
        properties[parameter.name]["description"] = parameter.about.into();
        if !parameter.example.is_empty() {
            examples[parameter.name] = example(parameter);
        }
        if parameter.required {
            required.push(parameter.name);
        }
    }
    let schema = json!({"type": "object", "properties": properties, "required": required});
    json!({
        "description": "A form. The same parameters may be given in the URL; the form takes precedence.",
        "required": !required.is_empty(),
        "content": {"application/x-www-form-urlencoded": {"schema": schema, "example": examples}},
    })
}

fn parameter_schema(parameter: &Parameter) -> Value {
    let one = schema(&match parameter.kind {
        Kind::Text | Kind::Path | Kind::Time | Kind::Duration => Shape::Text,
        Kind::Integer => Shape::Integer,
        Kind::Flag => Shape::Flag,
        Kind::OneOf(words) => Shape::Words(words),
    });
    match parameter.repeated {
        true => json!({"type": "array", "items": one}),
        false => one,
    }
}

fn example(parameter: &Parameter) -> Value {
    let one = match (parameter.kind, parameter.example.parse::<usize>()) {
        (Kind::Integer, Ok(number)) => json!(number),
        (Kind::Flag, _) => json!(parameter.example == "true"),
        _ => json!(parameter.example),
    };
    if parameter.repeated { json!([one]) } else { one }
}

fn response(about: &str, media_type: &str, schema: Value) -> Value {
    json!({"description": about, "content": {media_type: {"schema": schema}}})
}

fn responses(call: &Call) -> Value {
    let in_json = |about, schema| response(about, "application/json", schema);
    let empty = json!({"description": "Success, without content."});
    let mut responses = match call.response {
        ResponseKind::Data(shape) => json!({"200": in_json("Success.", envelope(&shape))}),
        ResponseKind::Raw(media_type) => json!({"200": response("Success.", media_type, schema(&Shape::Text))}),
        ResponseKind::Nothing => json!({"204": empty}),
        ResponseKind::NothingOr(shape) => {
            json!({"204": empty, "200": in_json("Success, with warnings or data.", envelope(&shape))})
        }
    };
    let error = json!({"$ref": "#/components/schemas/Error"});
    responses["default"] = in_json("An error; see the status code and errorType.", error);
    responses
}

fn envelope(data: &Shape) -> Value {
    let (status, notes) = (schema(&Shape::Words(&["success"])), schema(&Shape::List(&Shape::Text)));
    let properties = json!({"status": status, "data": schema(data), "warnings": notes, "infos": notes});
    object(properties, &["status", "data"])
}

fn object(properties: Value, required: &[&str]) -> Value {
    json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
}

/// Returns the JSON schema of a shape.
fn schema(shape: &Shape) -> Value {
    let each = |shapes: &[Shape]| shapes.iter().map(schema).collect::<Value>();
    match shape {
        Shape::Text => json!({"type": "string"}),
        Shape::Integer => json!({"type": "integer"}),
        Shape::Number => json!({"type": "number"}),
        Shape::Flag => json!({"type": "boolean"}),
        Shape::Any => json!({}),
        Shape::List(item) => json!({"type": "array", "items": schema(item)}),
        Shape::Map(value) => json!({"type": "object", "additionalProperties": schema(value)}),
        Shape::Object(members) => {
            let properties = members.iter().map(|member| (member.name, schema(&member.shape)));
            let required = members.iter().filter(|member| member.always).map(|member| member.name);
            object(properties.collect(), &required.collect::<Vec<_>>())
        }
        Shape::Tuple(items) => {
            json!({"type": "array", "prefixItems": each(items), "minItems": items.len(), "maxItems": items.len()})
        }
        Shape::Either(shapes) => json!({"oneOf": each(shapes)}),
        Shape::OrNull(shape) => json!({"anyOf": [schema(shape), {"type": "null"}]}),
        Shape::Words(words) => json!({"type": "string", "enum": words}),
    }
}
