//! The metrics of this machine's MQTT gateway.

use quorate_metrics::Scrape;

use crate::core::{Dropped, Gauges};
use crate::shell::Monitor;

pub(super) fn render(scrape: &mut Scrape, monitor: &Monitor) {
    let (counts, gauges) = monitor.measure();
    for (name, help, value) in [
        ("connected", "Connections that were accepted.", counts.connected),
        ("refused", "Connections that were refused.", counts.refused),
        ("malformed", "Connections that ended because of a bad packet.", counts.malformed),
        ("published", "Messages from devices that were committed.", counts.published),
        ("delivered", "Messages that were sent to devices.", counts.delivered),
        ("wills", "Wills that were published.", counts.wills),
    ] {
        scrape.counter(&format!("quorate_mqtt_{name}_total"), help, value);
    }
    let dropped =
        Dropped::ALL.map(|why| (vec![("reason", why.name().to_owned())], counts.dropped(why)));
    scrape.counters(
        "quorate_mqtt_dropped_total",
        "Messages that were dropped, by reason.",
        dropped,
    );
    let help = "Whether the gateway runs. It begins with the first device of the cluster.";
    scrape.gauge("quorate_mqtt_up", help, u64::from(gauges.is_some()));
    if let Some(gauges) = gauges {
        render_gauges(scrape, gauges);
    }
}

fn render_gauges(scrape: &mut Scrape, it: Gauges) {
    for (name, help, value) in [
        ("connections", "The devices at this gateway.", it.connections as u64),
        (
            "queued_bytes",
            "The messages that wait for them, outside the log.",
            it.queued_bytes as u64,
        ),
        ("router", "Whether this gateway is the router.", it.is_router.into()),
        ("sessions", "The sessions of all gateways, online or not.", it.sessions as u64),
        ("unrouted", "Messages that wait for the router.", it.unrouted as u64),
        ("log_messages", "Messages in the log. They wait for sessions.", it.log_messages as u64),
        ("log_bytes", "The size of the message log.", it.log_bytes as u64),
        ("log_bytes_max", "The size at which the log loses its oldest messages.", it.log_bytes_max),
    ] {
        scrape.gauge(&format!("quorate_mqtt_{name}"), help, value);
    }
    for (name, help, value) in [
        ("log_cut", "Messages that the log lost while a session needed them.", it.cut),
        ("gaps", "How often history was dropped before a router had read it.", it.gaps),
    ] {
        scrape.counter(&format!("quorate_mqtt_{name}_total"), help, value);
    }
}
