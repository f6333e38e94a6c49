//! The interface through which a layer adds its metrics and its dashboard section.

use std::pin::Pin;

use quorate_client::Error;
use quorate_client::router::Router;
use quorate_metrics::Scrape;
use serde_json::Value as Json;

/// The response to a dashboard request.
pub type ApiResponse<'a> = Pin<Box<dyn Future<Output = Result<Json, Error>> + Send + 'a>>;

/// The part of a layer that the HTTP gateway serves.
pub trait Extension: Send + Sync {
    /// Adds the layer's metrics. Must not block.
    fn render_metrics(&self, scrape: &mut Scrape);

    fn section(&self) -> Section;

    /// Handles a read-only request below `/api/`. `client` has the permissions of the dashboard's user. Returns `None`
    /// if the path does not belong to this layer.
    fn read<'a>(
        &self,
        client: &'a Router,
        path: &str,
        parameters: &'a Json,
    ) -> Option<ApiResponse<'a>>;
}

/// A section of the dashboard.
#[derive(Clone, Copy, Debug)]
pub struct Section {
    /// The script is served as `/sections/NAME.js`.
    pub name: &'static str,
    /// A JavaScript module. `page/main.js` documents the required exports.
    pub script: &'static str,
    /// CSS that is appended to the dashboard's style sheet.
    pub style: &'static str,
}
