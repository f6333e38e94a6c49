//! The attacker's requests to the store, in the form that the attacked port takes.

use std::cell::RefCell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::future::try_join_all;
use quorate_client::router::command::{Command, Compare, Operation, Range, Txn};
use quorate_client::router::{ChangeOptions, Leases, ReadOptions};
use quorate_client::{Client, LeaseId};
use quorate_harness::attacks::client::{Api, Ask, FOE, HttpClient, Outcome};
use quorate_harness::{SHORT_TIMEOUT, connect_as};
use quorate_protocol::time::Millis;
use serde_json::{Value, json};

use crate::target::Target;

/// Enough clients for 256 requests at once.
const CONNECTIONS: usize = 8;

/// Alice on a node's port, or Carol on a port that speaks HTTP.
pub(crate) struct Foe {
    pub(crate) alice: Client,
    target: Target,
    connections: Vec<HttpClient>,
    /// Is printed at the end, to show whether the port has understood the attack.
    responses: RefCell<(usize, String)>,
}

impl Foe {
    pub(crate) async fn connect(target: Target) -> Outcome<Self> {
        let count = if target.port.api().is_some() { CONNECTIONS } else { 0 };
        Ok(Self {
            alice: connect_as([&target.server], target.alice.clone()).await?,
            connections: try_join_all(
                (0..count).map(|_| HttpClient::open(&target.address, FOE, target.port.version())),
            )
            .await?,
            target,
            responses: RefCell::default(),
        })
    }

    pub(crate) async fn txn(&self, txn: &Txn) {
        match self.target.port.api() {
            Some(api) => self.call(txn_request(api, txn)).await,
            None => drop(self.alice.router().txn(txn.clone()).await),
        }
    }

    /// The gateways themselves decide whether a transaction runs as a read.
    pub(crate) async fn query(&self, txn: &Txn) {
        match self.target.port.api() {
            Some(_) => self.txn(txn).await,
            None => drop(self.alice.router().query(txn.clone(), ReadOptions::default()).await),
        }
    }

    pub(crate) async fn grant(&self, lease: LeaseId) {
        match self.target.port.api() {
            Some(Api::Http) => self.call(Ask::post("/v1/leases", &json!({ "ttl": "1h" }))).await,
            Some(Api::Etcd) => {
                self.call(Ask::post("/v3/lease/grant", &json!({ "TTL": 3_600 }))).await;
            }
            None => {
                let grant = Command::Grant { lease, ttl: Millis(3_600_000), key: None };
                drop(self.alice.router().command(grant, ChangeOptions::default()).await);
            }
        }
    }

    pub(crate) async fn revoke(&self, lease: LeaseId) {
        let leases = Leases::new(self.alice.router());
        match self.target.port.api() {
            Some(Api::Http) => {
                self.call(Ask::new("DELETE", &format!("/v1/leases/l{}", lease.0))).await;
            }
            Some(Api::Etcd) => {
                self.call(Ask::post("/v3/lease/revoke", &json!({ "ID": lease.0 }))).await;
            }
            None => drop(leases.revoke(lease, ChangeOptions::default()).await),
        }
    }

    pub(crate) async fn list_leases(&self) {
        match self.target.port.api() {
            Some(Api::Http) => self.call(Ask::new("GET", "/api/leases")).await,
            Some(Api::Etcd) => self.call(Ask::post("/v3/lease/leases", &json!({}))).await,
            None => drop(Leases::new(self.alice.router()).list(None, SHORT_TIMEOUT).await),
        }
    }

    async fn call(&self, ask: Ask) {
        let connection = &self.connections[self.responses.borrow().0 % CONNECTIONS];
        self.responses.borrow_mut().0 += 1;
        let response = connection.call(self.target.api().with_token(ask, &self.target.carol_token));
        match response.await {
            Ok((429, _)) | Err(_) => {}
            Ok((status, text)) => self.responses.borrow_mut().1 = format!("{status} {text:.120}"),
        }
    }
}

impl Drop for Foe {
    fn drop(&mut self) {
        if let (count @ 1.., last) = self.responses.take() {
            eprintln!("the attacker sent {count} requests; the last response was {last:?}");
        }
    }
}

/// Translates the transactions of the attacks. Each condition becomes the condition that its keys exist.
pub(crate) fn txn_request(api: Api, txn: &Txn) -> Ask {
    let condition = |Compare { range, .. }: &Compare| match api {
        Api::Http => with(keys(api, range), json!({ "exists": true })),
        Api::Etcd => with(
            keys(api, range),
            json!({ "target": "MOD", "result": "NOT_EQUAL", "mod_revision": 0 }),
        ),
    };
    let operation = |operation: &Operation| match (operation, api) {
        (Operation::Get(get), Api::Http) => json!({ "read": keys(api, &get.range) }),
        (Operation::Get(get), Api::Etcd) => json!({ "request_range": keys(api, &get.range) }),
        (Operation::Delete(it), Api::Http) => json!({ "delete": keys(api, &it.range) }),
        (Operation::Delete(it), Api::Etcd) => {
            json!({ "request_delete_range": keys(api, &it.range) })
        }
        (Operation::Put(put), _) => {
            let key = keys(api, &Range::Key(put.key.clone()));
            let lease = put.lifetime.lease().0;
            let name = (lease != 0).then(|| format!("l{lease}"));
            match api {
                Api::Http => json!({ "write": with(key, json!({ "value": "", "lease": name })) }),
                Api::Etcd => json!({ "request_put": with(key, json!({ "lease": lease })) }),
            }
        }
        _ => unreachable!("no attack has such an operation"),
    };
    let conditions: Vec<_> = txn.compares.iter().map(condition).collect();
    let then: Vec<_> = txn.then.iter().map(operation).collect();
    match api {
        Api::Http => Ask::post("/v1/txn", &json!({ "if": conditions, "then": then })),
        Api::Etcd => Ask::post("/v3/kv/txn", &json!({ "compare": conditions, "success": then })),
    }
}

/// Translates a key, or a prefix that ends with a slash.
fn keys(api: Api, range: &Range) -> Value {
    let first = std::str::from_utf8(range.first().as_bytes()).unwrap();
    match (api, first.strip_suffix('/')) {
        (Api::Http, None) => json!({ "key": first }),
        (Api::Http, Some(_)) => json!({ "prefix": first }),
        (Api::Etcd, None) => json!({ "key": BASE64.encode(first) }),
        (Api::Etcd, Some(stem)) => {
            json!({ "key": BASE64.encode(first), "range_end": BASE64.encode(format!("{stem}0")) })
        }
    }
}

fn with(mut object: Value, mut more: Value) -> Value {
    object.as_object_mut().unwrap().append(more.as_object_mut().unwrap());
    object
}
