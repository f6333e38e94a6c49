//! tarpc's generated, typed clients, over our own connections.
//!
//! A generated client such as `RegistryClient` builds the request, passes it to a [`Stub`], and unpacks the response. A
//! [`Link`] is such a stub. Anything else that turns a request into a response can be one too, such as a search for the
//! leader.
//!
//! ```no_run
//! # async fn example(link: quorate_transport::dial::leader::RegistryLink) -> Result<(), quorate_transport::CallError> {
//! use std::time::Duration;
//!
//! use quorate_protocol::rpc::registry::RegistryClient;
//! use quorate_transport::CallError;
//! use quorate_transport::dial::stub::{unwrap_error, within};
//!
//! let registry = RegistryClient::from(link);
//! let status = registry.status(within(Duration::from_secs(1))).await.map_err(unwrap_error::<CallError>)?;
//! # Ok(()) }
//! ```

use std::error::Error;
use std::sync::LazyLock;
use std::time::Duration;

pub use tarpc::client::RpcError;
pub use tarpc::client::stub::Stub;
pub use tarpc::context::Context;
use tokio::time::Instant;

use crate::Message;
use crate::dial::link::Link;

/// The context of a call with this deadline.
#[must_use]
pub fn until(deadline: Instant) -> Context {
    // Clone a cached context. Creating one inspects the current span, for a kind of tracing that we do not use.
    static BLANK: LazyLock<Context> = LazyLock::new(Context::current);
    let mut context = *BLANK;
    context.deadline = deadline.into_std();
    context
}

/// The context of a call with this timeout.
#[must_use]
pub fn within(timeout: Duration) -> Context {
    until(deadline_after(timeout))
}

/// Returns the deadline for a timeout that starts now. `Duration::MAX` is allowed, and means about thirty years.
#[must_use]
pub fn deadline_after(timeout: Duration) -> Instant {
    const FAR: Duration = Duration::from_secs(30 * 365 * 24 * 3_600);
    Instant::now() + timeout.min(FAR)
}

/// Returns the time left until a call's deadline.
#[must_use]
pub fn time_left(context: &Context) -> Duration {
    Instant::from_std(context.deadline).saturating_duration_since(Instant::now())
}

/// Wraps a stub's error so that it passes through a generated client. tarpc's own errors do not indicate whether a
/// request may have been executed.
pub fn wrap_error(error: impl Error + Send + Sync + 'static) -> RpcError {
    RpcError::Send(Box::new(error))
}

/// Extracts a stub's error from the wrapper. The error type of a [`Link`] is [`CallError`](crate::CallError).
///
/// # Panics
/// Panics if the stub's error has a different type.
#[must_use]
pub fn unwrap_error<E: Error + 'static>(error: RpcError) -> E {
    let RpcError::Send(wrapped) = error else { panic!("our stubs wrap all their errors") };
    *wrapped.downcast().expect("a stub has one type of error")
}

impl<Req: Message + tarpc::RequestName, Resp: Message> Stub for Link<Req, Resp> {
    type Req = Req;
    type Resp = Resp;

    async fn call(&self, context: Context, request: Req) -> Result<Resp, RpcError> {
        Self::call(self, request, time_left(&context)).await.map_err(wrap_error)
    }
}
