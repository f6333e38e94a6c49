//! Reads the broker's state from the store. Tests wait on this state where MQTT has no acknowledgement.

use std::time::{Duration, Instant};

use quorate_client::router::command::Get;
use quorate_client::router::{Listing, ReadOptions};
use quorate_harness::{Fleet, TIMEOUT};
use quorate_mqtt::core::{Mirror, records};

pub(crate) struct Stored(pub(crate) quorate_client::Client);

impl Stored {
    pub(crate) async fn of(fleet: &Fleet) -> Self {
        Self(quorate_client::Client::connect(&fleet.addresses).await.unwrap())
    }

    pub(crate) async fn read(&self) -> Mirror {
        let options = ReadOptions::default().timeout(TIMEOUT);
        let items = Listing::new(self.0.router(), Get::system(records::all_keys()), options)
            .all()
            .await
            .unwrap();
        Mirror::load("mqtt/".to_owned(), &items, self.0.router().connection().known_revision())
    }

    pub(crate) async fn wait_until(&self, what: &str, holds: impl Fn(&Mirror) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !holds(&self.read().await) {
            assert!(Instant::now() < deadline, "not in time: {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until a closed connection has been fully processed: its will is published, or its session is removed.
    pub(crate) async fn wait_until_offline(&self, client_id: &str) {
        let id = records::SessionId::new(None, client_id);
        self.wait_until("a connection has ended", |mirror| {
            mirror.session(&id).is_none_or(|session| {
                let record = session.stored.as_ref().map(|stored| &stored.record);
                session.online.is_none()
                    && record.is_none_or(|it| it.will.is_none() && it.expiry_s > 0)
            })
        })
        .await;
    }
}
