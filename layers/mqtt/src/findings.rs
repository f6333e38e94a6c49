//! The findings of the MQTT gateway.

quorate_protocol::kinds! {
    MQTT_BROKER_STOPPED = "mqtt_broker_stopped", Unready, Machine,
        "The machine's MQTT broker has stopped or is frozen. Its devices must use another machine.",
        "check the machine's log; the broker restarts by itself once the cause is gone";
    MQTT_ROUTER_STALLED = "mqtt_router_stalled", Unready, Machine,
        "The machine's MQTT broker is the router, but has routed no waiting message for 10 seconds. Persistent \
         sessions get nothing meanwhile.",
        "check the machine's log; if it names no cause, restart the machine, so that another becomes the router";
    MQTT_ROUTER_LAGGING = "mqtt_router_lagging", Warning, Machine,
        "Messages wait for the MQTT router for over 3 seconds. Persistent sessions get them late.",
        "check the machine's load, and slow down the programs that write under mqtt_prefix through other ports";
    MQTT_PREFIX_MOVED = "mqtt_prefix_moved", Warning, Cluster,
        "The broker refuses all devices, because the first shard does not own all keys under `mqtt_prefix`.",
        "run `quorate shard move 1 --prefix PREFIX` with the value of mqtt_prefix, or start the machines without --mqtt";
    MQTT_LOG_FILLING = "mqtt_log_filling", Warning, Cluster,
        "The messages queued for devices use more than 80 % of `mqtt_log_bytes`.",
        "run `quorate device list` to see which devices have queued messages; reconnect them, or raise \
         mqtt_log_bytes";
}
