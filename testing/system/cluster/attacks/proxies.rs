//! Requests that a reverse proxy forwards to the HTTP and etcd ports.

use quorate_harness::attacks::http2::{Api, FRIEND, Http2};
use quorate_harness::attacks::machine::Machine;
use quorate_harness::attacks::web;

use super::admission::{address, tokens};
use crate::block_on;

#[test]
fn a_request_that_a_proxy_forwards_over_http_2_is_refused() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let [alice, _] = tokens(&machine);
        for (api, refused) in [(Api::Http, 505), (Api::Etcd, 400)] {
            let proxy = Http2::open(address(&machine, api), FRIEND).await.unwrap();
            for (name, value) in
                [("x-forwarded-for", "::1"), ("forwarded", "for=unknown"), ("via", "2 proxy")]
            {
                let mut write = api.write(&alice, "app/k", b"v");
                write.headers.push((name, value.to_owned()));
                let (status, text) = proxy.call(write).await.unwrap();
                assert_eq!(status, refused, "{api:?}, {name}: {text}");
                assert!(text.contains("pass TCP through"), "{text}");
            }
            let over_http_1 = web::get(address(&machine, api), "/readyz", "Via: 1.1 proxy\r\n");
            assert_eq!(over_http_1.0, 200);
        }
        assert!(machine.client("alice").await.read("app/k").await.unwrap().is_none());
    });
}
