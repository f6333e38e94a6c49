//! The metrics of this machine's MQTT gateway.

use quorate_metrics::Scrape;
use quorate_transport::listen::certificate::PortCertificate;

use crate::core::{Dropped, Gauges};
use crate::shell::Monitor;

pub(super) fn render(scrape: &mut Scrape, monitor: &Monitor) {
    let Some((counts, gauges)) = monitor.measure() else { return };
    for (name, help, value) in [
        ("connected", "Number of accepted MQTT connections.", counts.connected),
        ("refused", "Number of refused MQTT connections.", counts.refused),
        (
            "malformed",
            "Number of connections closed because of an invalid packet.",
            counts.malformed,
        ),
        ("published", "Number of messages received from devices and committed.", counts.published),
        ("delivered", "Number of messages sent to devices.", counts.delivered),
        ("wills", "Number of will messages published.", counts.wills),
    ] {
        scrape.counter(&format!("quorate_mqtt_{name}_total"), help, value);
    }
    let dropped =
        Dropped::ALL.map(|why| (vec![("reason", why.name().to_owned())], counts.dropped(why)));
    scrape.counters(
        "quorate_mqtt_dropped_total",
        "Number of dropped messages, by reason.",
        dropped,
    );
    let help = "Whether the MQTT gateway is running. It starts when the first device connects to \
        the cluster.";
    scrape.gauge("quorate_mqtt_up", help, u64::from(gauges.is_some()));
    if let Some(gauges) = gauges {
        render_gauges(scrape, gauges);
    }
}

pub(super) fn render_certificate(scrape: &mut Scrape, certificate: &PortCertificate) {
    let help = "Time until the MQTT port's own certificate (--mqtt-cert) expires.";
    scrape.gauge("quorate_mqtt_certificate_valid_seconds", help, certificate.valid_s());
}

fn render_gauges(scrape: &mut Scrape, it: Gauges) {
    for (name, help, value) in [
        ("connections", "Number of devices connected to this gateway.", it.connections as u64),
        (
            "queued_bytes",
            "Size of the messages queued for connected devices, excluding the message log.",
            it.queued_bytes as u64,
        ),
        (
            "router",
            "Whether this gateway is the router, which writes the message log and publishes wills.",
            it.is_router.into(),
        ),
        ("sessions", "Number of sessions on all gateways, online or offline.", it.sessions as u64),
        ("unrouted", "Number of messages waiting for the router.", it.unrouted as u64),
        (
            "log_messages",
            "Number of messages in the message log, waiting for delivery to persistent sessions.",
            it.log_messages as u64,
        ),
        ("log_bytes", "The size of the message log.", it.log_bytes as u64),
        (
            "log_bytes_max",
            "Size at which the message log drops its oldest messages.",
            it.log_bytes_max,
        ),
    ] {
        scrape.gauge(&format!("quorate_mqtt_{name}"), help, value);
    }
    for (name, help, value) in [
        (
            "log_cut",
            "Number of messages dropped from the message log before a session received them.",
            it.cut,
        ),
        (
            "gaps",
            "Number of times that history was compacted before the router had read it.",
            it.gaps,
        ),
    ] {
        scrape.counter(&format!("quorate_mqtt_{name}_total"), help, value);
    }
}
