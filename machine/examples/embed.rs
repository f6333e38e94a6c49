//! Runs a machine inside this program: `cargo run -p quorate-machine --example embed`.

use quorate_client::Client;
use quorate_machine::Machine;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = tempfile::tempdir()?;
    let machine = Machine::new("127.0.0.1:4747", data.path()).start()?;
    let client = Client::connect([machine.address()]).await?;
    client.write("colour", "green").await?;
    assert_eq!(client.read("colour").await?, Some("green".into()));
    Ok(machine.stop()?)
}
