//! Types that only describe a body or a header in the OpenAPI document.

#![expect(dead_code, reason = "only their declarations are used")]

use utoipa::{IntoParams, ToSchema};

/// The raw bytes of a value.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(super) struct RawValue(Vec<u8>);

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct IfMatch {
    /// With an ETag, the key must still have this revision (compare-and-swap). With `*`, the key
    /// must exist.
    #[param(
        rename = "If-Match",
        nullable = false,
        pattern = r#"^(\*|(W/)?"[0-9]{1,19}"|[0-9]{1,19})$"#
    )]
    tag: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct IfAbsent {
    /// With `*`, the key must not exist. With an ETag, the key must not have this revision.
    #[param(
        rename = "If-None-Match",
        nullable = false,
        pattern = r#"^(\*|(W/)?"[0-9]{1,19}"|[0-9]{1,19})$"#
    )]
    tag: Option<String>,
}
