//! Takes the lock `report`, and writes a key on the condition that it still holds the lock.

#![allow(clippy::print_stdout, reason = "a command-line program")]

mod connect;

use std::time::Duration;

use quorate_client::Error;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = connect::connect().await?;
    // The library renews the lease.
    let lock = client.lock("report", Duration::from_secs(10)).await?;
    // Pass the token to any other system that the lock protects. It must refuse lower ones than it has seen.
    let token = lock.token().0;
    let write = client.transaction(|transaction| {
        transaction.require(&lock);
        transaction.write("report/token", token.to_string());
        async { Ok::<_, Error>(()) }
    });
    write.await?;
    println!("wrote the report with token {token}");
    Ok(lock.unlock().await?)
}
