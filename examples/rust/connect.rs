//! Connects with the addresses, the certificates and the login in the environment.

use std::env::var;

use quorate_client::{Client, ConnectOptions};

pub(crate) async fn connect() -> Result<Client, Box<dyn std::error::Error>> {
    let mut options = ConnectOptions::default();
    if let Ok(directory) = var("QUORATE_TLS") {
        options = options.tls(directory);
    }
    if let Ok(user) = var("QUORATE_USER") {
        options = options.login(user, var("QUORATE_PASSWORD")?);
    }
    let addresses = var("QUORATE_SERVER").unwrap_or("127.0.0.1:4747".to_owned());
    Ok(Client::connect_with(addresses.split(','), options).await?)
}
