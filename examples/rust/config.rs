//! Keeps a live copy of the settings below `app/`, and prints it whenever it changes.

#![allow(clippy::print_stdout, reason = "a command-line program")]

mod connect;

use std::collections::BTreeMap;

use futures::TryStreamExt;
use quorate_client::{Client, Error, ErrorKind, Keys};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = connect::connect().await?;
    loop {
        // The watch itself continues through outages. Only if it falls behind the history must it list again.
        match follow(&client).await {
            Err(error) if error.kind() != ErrorKind::Compacted => return Err(error.into()),
            _ => {}
        }
    }
}

async fn follow(client: &Client) -> Result<(), Error> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut settings = BTreeMap::new();
    let mut list = client.list(Keys::prefix("app/")).await?;
    while let Some(record) = list.try_next().await? {
        settings.insert(text(record.key().as_bytes()), text(record.value().as_bytes()));
    }
    let mut watch = list.into_watch();
    loop {
        println!("{}", serde_json::json!(settings));
        let Some(change) = watch.try_next().await? else { return Ok(()) };
        match change.value() {
            Some(value) => settings.insert(text(change.key().as_bytes()), text(value.as_bytes())),
            None => settings.remove(&text(change.key().as_bytes())),
        };
    }
}
