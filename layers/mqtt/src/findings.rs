//! The findings of the MQTT gateway.

quorate_protocol::kinds! {
    MQTT_BROKER_STOPPED = "mqtt_broker_stopped", Unready, Machine,
        "The machine's MQTT broker has stopped or is frozen. Its devices must use another machine.",
        "check the machine's log; the broker restarts by itself once the cause is gone";
    MQTT_ROUTER_STALLED = "mqtt_router_stalled", Unready, Machine,
        "The machine's MQTT broker is the router, but has routed no waiting message for 10 seconds. Persistent \
         sessions and shared subscriptions get nothing meanwhile.",
        "check the machine's log; if it names no cause, restart the machine, so that another becomes the router";
    MQTT_LOG_FILLING = "mqtt_log_filling", Warning, Cluster,
        "The messages queued for devices use more than 80 % of `mqtt_log_bytes`.",
        "run `quorate device list` to see which devices have queued messages; reconnect them, or raise \
         mqtt_log_bytes";
    MQTT_CERTIFICATE_EXPIRING = "mqtt_certificate_expiring", Warning, Machine,
        "The certificate of `--mqtt-cert` expires within 30 days, or has expired.",
        "renew it, and replace the files of --mqtt-cert and --mqtt-key; no restart is needed";
}
