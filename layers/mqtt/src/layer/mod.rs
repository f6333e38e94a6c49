//! Plugs the broker into a machine and into the command line.
//!
//! * `metrics`: the metrics for Prometheus.
//! * `api`, `devices.js`, `devices.css`: the section of the dashboard.
//! * `args`, `command`, `dispatch`: `quorate device`.
//! * `account`, `quotas`: the user, the roles and the quotas of a device.
//! * `add`, `import`, `limit`, `remove`: the subcommands with these names.

mod metrics;
mod api;
mod args;
mod command;
mod account;
mod quotas;
mod add;
mod import;
mod limit;
mod remove;
mod dispatch;

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use quorate_cli_io::address::MQTT_PORT;
use quorate_client::router::Router;
use quorate_http::{ApiResponse, Extension, Section};
use quorate_machine::{Assembly, Error, Layer};
use quorate_metrics::Scrape;
use quorate_process::port::{Port, is_loopback, with_port};
use quorate_transport::listen::certificate::{CertificateFiles, PortCertificate, PortTls};
use serde_json::Value as Json;

pub use self::args::{DeviceCommand, ImportArgs, LimitArgs, NewDevice};
pub use self::dispatch::device;
use crate::login_name::user_of;
use crate::shell::{Listener, Monitor, serve};

/// The default port of MQTT with TLS.
const TLS_PORT: u16 = 8_883;

/// The MQTT layer. Without an address, it opens no port, and only shows the cluster's devices in the dashboard.
#[derive(Clone, Debug, Default, Args)]
pub struct Mqtt {
    /// Run an MQTT broker on this address, such as 127.0.0.1:1883. The port also accepts WebSocket.
    /// With --tls, it uses TLS unless the address is a loopback address
    #[arg(long, env = "QUORATE_MQTT", value_name = "ADDR")]
    pub mqtt: Option<String>,
    /// With --tls or --mqtt-cert, open a second MQTT port for devices that do not support TLS. They
    /// must log in with a password, which is sent unencrypted
    #[arg(long, env = "QUORATE_MQTT_PLAIN", value_name = "ADDR", requires = "mqtt")]
    pub mqtt_plain: Option<String>,
    /// Use TLS on the --mqtt port with this certificate chain (PEM) instead of the machine's
    /// certificate, such as fullchain.pem from Let's Encrypt. The file is reloaded when it changes
    #[arg(long, env = "QUORATE_MQTT_CERT", value_name = "FILE")]
    #[arg(requires_all = ["mqtt", "mqtt_key"])]
    pub mqtt_cert: Option<PathBuf>,
    /// The private key (PEM) of --mqtt-cert
    #[arg(long, env = "QUORATE_MQTT_KEY", value_name = "FILE", requires = "mqtt_cert")]
    pub mqtt_key: Option<PathBuf>,
    /// Also accept client certificates from this certificate authority (PEM) on the --mqtt port. The
    /// common name (CN) of a certificate names the device
    #[arg(long, env = "QUORATE_MQTT_CA", value_name = "FILE", requires = "mqtt_cert")]
    pub mqtt_ca: Option<PathBuf>,
}

impl Layer for Mqtt {
    fn start(self: Box<Self>, assembly: &mut Assembly<'_>) -> Result<(), Error> {
        let certificate = self.open_certificate(assembly)?;
        let monitor = self.start_gateway(assembly, certificate.as_ref())?;
        if let Some(gateway) = monitor.clone() {
            // The gateway stops before the node, because it needs the node to disconnect its
            // devices cleanly.
            assembly.before_stop(async move { gateway.leave().await });
        }
        assembly.extend_http(Dashboard { monitor, certificate });
        Ok(())
    }
}

impl Mqtt {
    fn open_certificate(
        &self,
        assembly: &Assembly<'_>,
    ) -> Result<Option<Arc<PortCertificate>>, Error> {
        let files = match (self.mqtt_cert.clone(), self.mqtt_key.clone(), self.mqtt_ca.clone()) {
            (None, None, None) => return Ok(None),
            (Some(chain), Some(key), authority) => CertificateFiles { chain, key, authority },
            _ => return Err(Error::config("use --mqtt-cert and --mqtt-key together")),
        };
        quorate_machine::open_certificate(assembly, "--mqtt", files, user_of).map(Some)
    }

    /// Opens the ports, and starts the gateway's thread. Returns `None` if there is no port.
    fn start_gateway(
        &self,
        assembly: &Assembly<'_>,
        certificate: Option<&Arc<PortCertificate>>,
    ) -> Result<Option<Monitor>, Error> {
        let Some(address) = &self.mqtt else { return Ok(None) };
        let process = assembly.process;
        let tls = match certificate {
            Some(own) => Some(PortTls::Own(own.clone())),
            // Local clients need no certificate.
            None if is_loopback(&with_port(address, MQTT_PORT)) => None,
            None => process.tls().map(PortTls::Cluster),
        };
        let address = with_port(address, if tls.is_some() { TLS_PORT } else { MQTT_PORT });
        let first = match certificate {
            // This port is encrypted and requires a login even without --tls, so it needs no --insecure.
            Some(_) => Some(Port::open(&address, "--mqtt")?),
            None => process.open_gateway_port(&address, "--mqtt")?,
        };
        let Some(first) = first else { return Ok(None) };
        let with_tls = if tls.is_some() { ", with TLS" } else { "" };
        process.say(&format!("MQTT clients can connect to {address}{with_tls}"));
        let number = first.bound.port();
        assembly.node.add_status_hook(move |status| status.mqtt_port = Some(number));
        let mut ports = vec![(first, tls, false)];
        if let Some(address) = &self.mqtt_plain {
            if process.tls().is_none() && certificate.is_none() {
                return Err(Error::config(
                    "--mqtt-plain requires --tls or --mqtt-cert; without them, the --mqtt port is \
                     already unencrypted",
                ));
            }
            let address = with_port(address, MQTT_PORT);
            ports.push((Port::open(&address, "--mqtt-plain")?, None, true));
            process.say(&format!(
                "MQTT clients with a password can also connect to {address}, without TLS"
            ));
        }
        let hosts = assembly.hosts.clone();
        let connect = assembly.connector();
        let node = assembly.node.clone();
        let monitor = Monitor::default();
        let shown = monitor.clone();
        process.spawn("mqtt", move || async move {
            let mut listeners = Vec::new();
            for (port, tls, needs_login) in ports {
                let socket = port.into_listener()?;
                listeners.push(Listener { socket, tls, needs_login, hosts: hosts.clone() });
            }
            match serve(listeners, connect()?, node, monitor).await? {}
        })?;
        Ok(Some(shown))
    }
}

struct Dashboard {
    /// This machine's gateway, if it has one.
    monitor: Option<Monitor>,
    certificate: Option<Arc<PortCertificate>>,
}

impl Extension for Dashboard {
    fn render_metrics(&self, scrape: &mut Scrape) {
        if let Some(monitor) = &self.monitor {
            metrics::render(scrape, monitor);
        }
        if let Some(certificate) = &self.certificate {
            metrics::render_certificate(scrape, certificate);
        }
    }

    fn section(&self) -> Section {
        Section {
            name: "devices",
            script: include_str!("devices.js"),
            style: include_str!("devices.css"),
        }
    }

    fn read<'a>(
        &self,
        client: &'a Router,
        path: &str,
        parameters: &'a Json,
    ) -> Option<ApiResponse<'a>> {
        match path {
            "/api/devices" => Some(Box::pin(api::sessions(client))),
            "/api/messages" => Some(Box::pin(api::messages(client, parameters))),
            _ => None,
        }
    }
}
