//! JSON instead of protobuf, for clients without gRPC, in the format of etcd's own gateway: 64-bit numbers are strings,
//! bytes are base64, and each response of a stream is a line with a `result`.

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::{Value, json};

use crate::rpc::{Code, HttpResponse, ResponseBody, Status, bad_request, frame};

pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The types of all messages.
static MESSAGES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let files = &include_bytes!(concat!(env!("OUT_DIR"), "/messages.bin"))[..];
    DescriptorPool::decode(files).expect("the build has compiled them")
});

/// The descriptor of the method with this path in gRPC.
pub(crate) fn method(path: &str) -> MethodDescriptor {
    let (service, method) = path[1..].split_once('/').expect("a service and a method");
    let service = MESSAGES.get_service_by_name(service).expect("it is in the files");
    service.methods().find(|it| it.name() == method).expect("the service has it")
}

/// Converts any number of requests from JSON to gRPC frames.
pub(crate) fn decode(method: &MethodDescriptor, bytes: &[u8]) -> Result<BytesMut, Status> {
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
    let internal = |why: &dyn std::fmt::Display| Status::new(Code::Internal, why.to_string());
    let answer = DynamicMessage::decode(method.output(), answer).map_err(|why| internal(&why))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let json = answer.serialize_with_options(serde_json::value::Serializer, &options);
    json.map(|json| json.to_string().into()).map_err(|why| internal(&why))
}

pub(crate) fn error_response(status: &Status) -> HttpResponse {
    let Status { code, message } = status;
    let body = json!({ "error": message, "message": message, "code": *code as u16 });
    json_response(http_code(*code), &body)
}

/// The line that ends a stream with an error.
pub(crate) fn error_line(status: &Status) -> Bytes {
    let Status { code, message } = status;
    let http_code = http_code(*code).as_u16();
    let why = json!({ "grpc_code": *code as u16, "http_code": http_code, "message": message });
    format!("{}\n", json!({ "error": why })).into()
}

fn http_code(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub(crate) fn text_response(text: String) -> HttpResponse {
    let mut answer = Response::new(ResponseBody::One(Some(text.into()), None));
    let kind = HeaderValue::from_static("text/plain; version=0.0.4");
    answer.headers_mut().insert(CONTENT_TYPE, kind);
    answer
}

pub(crate) fn json_response(code: StatusCode, body: &Value) -> HttpResponse {
    let mut answer = Response::new(ResponseBody::One(Some(body.to_string().into()), None));
    *answer.status_mut() = code;
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    answer
}
