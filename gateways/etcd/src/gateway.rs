//! The JSON gateway, for clients without gRPC. The format matches etcd's own gateway: 64-bit numbers are strings, bytes
//! are Base64, and each response of a stream is one line with a `result` field.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Write as _;
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use hyper::StatusCode;
use hyper::header::HeaderValue;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use quorate_client::router::command::OPERATIONS_MAX;
use serde_json::json;

use crate::errors;
use crate::frame::frame;
use crate::status::{Code, Status, bad_request};

pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The protobuf descriptors of all messages.
static MESSAGES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let files = &include_bytes!("../generated/messages.bin")[..];
    DescriptorPool::decode(files).expect("a test checks that they are current")
});

/// Returns the descriptor of the method with this gRPC path.
pub(crate) fn method(path: &str) -> MethodDescriptor {
    let (service, method) = path[1..].split_once('/').expect("a service and a method");
    let service = MESSAGES.get_service_by_name(service).expect("it is in the files");
    service.methods().find(|it| it.name() == method).expect("the service has it")
}

/// Converts any number of requests from JSON to gRPC frames.
pub(crate) fn decode(method: &MethodDescriptor, bytes: &[u8]) -> Result<BytesMut, Status> {
    // Limit the number of JSON objects, because each object decodes into hundreds of bytes. An operation has up to
    // three objects. Keys and values do not affect the count of braces, because they are in Base64.
    if bytes.iter().filter(|byte| **byte == b'{').count() > 3 * OPERATIONS_MAX {
        return Err(errors::too_many_operations());
    }
    let mut frames = BytesMut::new();
    let mut texts = serde_json::Deserializer::from_slice(bytes);
    while texts.end().is_err() {
        let message = DynamicMessage::deserialize(method.input(), &mut texts);
        frames.extend(frame(&message.map_err(|why| bad_request(&why))?));
    }
    Ok(frames)
}

/// Converts a response from protobuf to JSON.
pub(crate) fn encode(method: &MethodDescriptor, answer: &[u8]) -> Result<Bytes, Status> {
    let mut json = Vec::new();
    match write_json(&method.output(), answer, &mut json) {
        Ok(()) => Ok(json.into()),
        Err(why) => Err(Status::new(Code::Internal, why.to_string())),
    }
}

/// Converts one nested message at a time, because the decoded form of a short message takes a hundred times its size.
/// etcd's messages have no maps and no well-known types, which would need their own forms.
fn write_json(
    kind: &MessageDescriptor,
    mut message: &[u8],
    json: &mut Vec<u8>,
) -> Result<(), Box<dyn Error>> {
    let mut scalars = Vec::new();
    let mut nested = BTreeMap::<u32, Vec<&[u8]>>::new();
    while !message.is_empty() {
        let field = message;
        let (number, wire_type) = decode_key(&mut message)?;
        let mut value = message;
        skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        if kind.get_field(number).is_some_and(|it| it.kind().as_message().is_some()) {
            let length = prost::decode_length_delimiter(&mut value)?;
            nested.entry(number).or_default().push(&value[..length]);
        } else {
            scalars.extend_from_slice(&field[..field.len() - message.len()]);
        }
    }
    let options = SerializeOptions::new().use_proto_field_name(true);
    DynamicMessage::decode(kind.clone(), Bytes::from(scalars))?
        .serialize_with_options(&mut serde_json::Serializer::new(&mut *json), &options)?;
    // Leave the object open for the nested fields.
    json.pop();
    for field in kind.fields() {
        let (Some(values), Kind::Message(kind)) = (nested.get(&field.number()), field.kind())
        else {
            continue;
        };
        let comma = if json.ends_with(b"{") { "" } else { "," };
        let (open, close) = if field.is_list() { ("[", "]") } else { ("", "") };
        write!(json, "{comma}\"{}\":{open}", field.name())?;
        for value in values {
            write_json(&kind, value, json)?;
            json.push(b',');
        }
        json.pop();
        json.extend_from_slice(close.as_bytes());
    }
    json.push(b'}');
    Ok(())
}

/// The line that ends a stream with an error.
pub(crate) fn error_line(status: &Status) -> Bytes {
    let Status { code, message, .. } = status;
    let http_code = http_code(*code).as_u16();
    let why = json!({ "grpc_code": *code as u16, "http_code": http_code, "message": message });
    format!("{}\n", json!({ "error": why })).into()
}

pub(crate) fn http_code(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable | Code::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
