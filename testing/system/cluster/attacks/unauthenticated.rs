//! Attacks by unauthenticated clients on the HTTP and etcd ports.

use std::io::Write as _;
use std::net::TcpStream;

use futures::FutureExt as _;
use futures::future::try_join_all;
use quorate_harness::attacks::client::{FOE, connect};
use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web::{self, Connection};
use quorate_harness::{rss_anon_bytes, wait_until};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use super::{FILES_MAX, limit_files};
use crate::block_on;

#[test]
fn no_web_page_can_use_the_ports_on_loopback() {
    block_on(async {
        let machine = Machine::plain().await;
        let put = |method: &str, headers: &str| {
            let mut connection = Connection::open(&machine.etcd);
            connection.send(&format!("{method} /v3/kv/put"), headers, &web::key("k").to_string());
            connection.response().0
        };
        for page in
            ["Origin: http://evil.example\r\n", "Origin: null\r\n", "Host: evil.example\r\n"]
        {
            assert_eq!(put("POST", page), 403, "{page}");
            assert_eq!(web::get(&machine.http, "/v1/kv", page).0, 403, "{page}");
        }
        assert_eq!(put("POST", "Content-Type: text/plain\r\n"), 400);
        assert_eq!(put("GET", ""), 400);
        assert_eq!(machine.command(None, &["read", "k"]).output().unwrap().status.code(), Some(1));

        // This is the content type that `curl -d` sends.
        assert_eq!(put("POST", "Content-Type: application/x-www-form-urlencoded\r\n"), 200);
        assert_eq!(web::get(&machine.http, "/v1/kv", "Origin: http://localhost\r\n").0, 200);
        let (_, page) = web::get(&machine.http, "/", "");
        assert!(page.contains("content-security-policy: default-src 'none'"), "{page}");
    });
}

#[test]
fn etcds_usual_set_up_shuts_unauthenticated_clients_out_at_its_last_step() {
    block_on(async {
        let machine = Machine::plain().await;
        let call = |path, token: &str, body| web::etcd(&machine.etcd, path, token, &body);
        let (_, early) = call("auth/enable", "", json!({}));
        assert!(early.contains("root user does not exist"), "{early}");
        for (path, body) in [
            ("auth/user/add", json!({ "name": "root", "password": PASSWORD })),
            ("auth/user/grant", json!({ "user": "root", "role": "root" })),
            ("kv/put", web::key("k")),
            ("auth/enable", json!({})),
        ] {
            let (code, text) = call(path, "", body);
            assert_eq!(code, 200, "{path}: {text}");
        }
        for (path, body) in [("kv/put", web::key("k")), ("auth/disable", json!({}))] {
            let (_, text) = call(path, "", body);
            assert!(text.contains("user name is empty"), "{path}: {text}");
        }
        let root = web::token(&machine.etcd, "root", PASSWORD);
        assert_eq!(call("auth/role/get", &root, json!({ "role": "root" })).0, 200);
        let (code, echo) = call("kv/put", &root, json!({ "x".repeat(100_000): 1 }));
        assert!(code == 400 && echo.len() < 2_000, "{code}, with {} bytes", echo.len());
        assert_eq!(call("auth/disable", &root, json!({})).0, 200);
        for token in ["", &root] {
            assert_eq!(call("kv/put", token, web::key("k")).0, 200);
        }
    });
}

#[test]
fn idle_connections_block_neither_health_checks_nor_etcd() {
    block_on(async {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
        let mut machine = Machine::plain().await;
        machine.kill();
        limit_files(&mut machine);
        machine.start_alone(&[]).await;
        for (address, path) in [(&machine.http, "/healthz"), (&machine.etcd, "/health")] {
            let idle = try_join_all((0..FILES_MAX).map(|_| connect(address, FOE))).await.unwrap();
            assert_eq!(web::get(address, path, "").0, 200);
            let is_open = |it: &&tokio::net::TcpStream| it.peek(&mut [0]).now_or_never().is_none();
            tokio::task::yield_now().await;
            let open = idle.iter().filter(is_open).count();
            assert!(open < idle.len(), "the flood has filled nothing");
            assert!(open > 0, "{path} had to wait for a timeout");
        }
    });
}

#[test]
fn an_unauthenticated_client_gets_no_body_read_and_no_name_logged() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        // The response arrives even though the request body is never completed.
        for (path, token, why) in
            [("kv/put", "", "user name is empty"), ("watch", "forged", "invalid auth token")]
        {
            let mut connection = Connection::open(&machine.etcd);
            connection.write(&format!(
                "POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\n\
                 Content-Length: 4000000\r\n\r\n{{"
            ));
            let (_, text) = connection.response();
            assert!(text.contains(why), "{text}");
        }

        let log_in = |length: usize| {
            let login = json!({ "name": "x".repeat(length), "password": "wrong" });
            web::etcd(&machine.etcd, "auth/authenticate", "", &login).1
        };
        assert!(log_in(8_000).contains("request is too large"));
        assert!(log_in(3_000).contains("authentication failed"));
        let long = web::basic(&"x".repeat(10_000), "wrong");
        assert_eq!(web::get(&machine.http, "/v1/kv", &long).0, 401);
        let log = machine.log();
        assert!(log.contains("no such user") && !log.contains(&"x".repeat(40)), "{log}");
    });
}

#[test]
fn a_flood_of_wrong_logins_takes_little_memory_and_keeps_no_other_user_out() {
    block_on(async {
        let machine = Machine::with_passwords().await;
        let before = rss_anon_bytes(machine.pid());
        let guess = |_| {
            let mut connection = Connection::open(&machine.etcd);
            let login = json!({ "name": "alice", "password": "wrong" });
            connection.send_etcd("auth/authenticate", "", &login);
            connection
        };
        let guesses: Vec<_> = (0..800).map(guess).collect();
        // The port has closed the oldest connections, and refuses the newest guesses at once. A few of those get the
        // place of a check that has just ended.
        let is_refused = |guess: &Connection| {
            let mut start = [0; 12];
            guess.0.get_ref().set_nonblocking(true).unwrap();
            guess.0.get_ref().peek(&mut start).is_ok() && &start == b"HTTP/1.1 429"
        };
        quorate_harness::wait_until("a guess is refused", || guesses[700..].iter().any(is_refused));
        web::token(&machine.etcd, "bob", PASSWORD);
        let grown = rss_anon_bytes(machine.pid()).saturating_sub(before);
        assert!(grown < 256 << 20, "it grew by {grown} bytes");

        // Password checks stop when their callers disconnect, so Alice does not have to wait for all of them.
        drop(guesses);
        web::token(&machine.etcd, "alice", PASSWORD);
        let checked = machine.log().matches("wrong password for user alice").count();
        assert!(checked < 400, "{checked} guesses were checked");
    });
}

#[test]
fn who_came_while_access_control_was_off_gets_no_body_read_once_it_is_on() {
    block_on(async {
        let machine = Machine::plain().await;
        assert_eq!(web::etcd(&machine.etcd, "kv/put", "", &web::key("k")).0, 200);
        machine.add_users(&[]);
        // Wait until the port's cached information about the caller has expired.
        tokio::time::sleep(std::time::Duration::from_millis(1_100)).await;
        let mut connection = Connection::open(&machine.etcd);
        connection
            .write("POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{");
        assert!(connection.response().1.contains("user name is empty"));
    });
}

#[test]
fn a_long_unfinished_tls_message_is_refused() {
    block_on(async {
        let machine = Machine::with_certificates().await;
        // Three full records start a hello of 60 KiB.
        let mut record = vec![22, 3, 3, 0x40, 0, 1, 0, 0xf0, 0];
        record.resize(5 + (16 << 10), 0);
        let mut socket = TcpStream::connect(&machine.node).unwrap();
        socket.write_all(&record.repeat(3)).unwrap();
        wait_until("the refusal is logged", || machine.log().contains("TLS messages are too long"));
    });
}
