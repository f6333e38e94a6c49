//! A `tracing` layer that passes spans and events to the [current] recorder, and disables them while there is none.

use parking_lot::RecursiveRwLock;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, span};
use tracing_subscriber::layer::{Context, Filter};
use tracing_subscriber::{Layer, Registry};

use crate::chrome::{ChromeTrace, SpanLayer};
use crate::current;
use crate::event_layer::EventLayer;
use crate::record::Recorder;

static LAYERS: RecursiveRwLock<Option<(SpanLayer<Registry>, EventLayer)>> =
    RecursiveRwLock::new(None);

/// Returns the layer. It records the spans and events whose target begins with `prefix`.
#[must_use]
pub fn layer(prefix: &'static str) -> impl Layer<Registry> {
    Switch.with_filter(WhileRecording(prefix))
}

/// The one recording of this process. Dropping it completes the trace, which waits for the thread that writes spans.
pub struct Recording {
    recorder: Recorder,
    _spans: ChromeTrace,
}

impl Recording {
    #[must_use]
    pub fn start(recorder: Recorder, (layer, spans): (SpanLayer<Registry>, ChromeTrace)) -> Self {
        *LAYERS.write() = Some((layer, EventLayer::new(recorder.clone())));
        tracing::callsite::rebuild_interest_cache();
        current::set(Some(recorder.clone()));
        Self { recorder, _spans: spans }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        current::set(None);
        *LAYERS.write() = None;
        tracing::callsite::rebuild_interest_cache();
        self.recorder.stop();
    }
}

struct Switch;

impl Layer<Registry> for Switch {
    fn on_new_span(&self, attrs: &span::Attributes<'_>, id: &span::Id, cx: Context<'_, Registry>) {
        if let Some((spans, _)) = &*LAYERS.read() {
            spans.on_new_span(attrs, id, cx);
        }
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, cx: Context<'_, Registry>) {
        if let Some((spans, _)) = &*LAYERS.read() {
            spans.on_record(id, values, cx);
        }
    }

    fn on_close(&self, id: span::Id, cx: Context<'_, Registry>) {
        if let Some((spans, _)) = &*LAYERS.read() {
            spans.on_close(id, cx);
        }
    }

    fn on_event(&self, event: &Event<'_>, cx: Context<'_, Registry>) {
        if let Some((_, events)) = &*LAYERS.read() {
            events.on_event(event, cx);
        }
    }
}

struct WhileRecording(&'static str);

impl WhileRecording {
    fn wants(&self, metadata: &Metadata<'_>) -> bool {
        let has_level = metadata.is_span() || *metadata.level() <= Level::DEBUG;
        has_level && metadata.target().starts_with(self.0) && LAYERS.read().is_some()
    }
}

impl Filter<Registry> for WhileRecording {
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, Registry>) -> bool {
        self.wants(metadata)
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.wants(metadata) { Interest::always() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(if LAYERS.read().is_some() { LevelFilter::TRACE } else { LevelFilter::OFF })
    }
}
