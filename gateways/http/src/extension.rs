//! How a layer adds its metrics and its section of the dashboard.

use std::pin::Pin;

use quorate_client::Error;
use quorate_client::router::Router;
use quorate_metrics::Scrape;
use serde_json::Value as Json;

/// The answer to a request of the dashboard.
pub type ApiResponse<'a> = Pin<Box<dyn Future<Output = Result<Json, Error>> + Send + 'a>>;

/// The part of a layer that the HTTP gateway serves.
pub trait Extension: Send + Sync {
    /// Adds the layer's metrics. It must not block.
    fn render_metrics(&self, scrape: &mut Scrape);

    fn section(&self) -> Section;

    /// Answers a request below `/api/` that changes nothing. `client` has the permissions of the page's user. Returns
    /// `None` if the path is not one of this layer.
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
    /// A JavaScript module. `page/main.js` says what it must export.
    pub script: &'static str,
    /// CSS, which is appended to that of the page.
    pub style: &'static str,
}
