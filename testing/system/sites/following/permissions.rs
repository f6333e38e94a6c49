//! Users and revoked certificates at an observer.

use quorate_client::Error;
use quorate_client::router::command::{Range, Txn};
use quorate_client::router::{Changes, ReadOptions, Refused};
use quorate_harness::{quorate, stderr, stdout, wait_until};

use super::secured::{Secured, assert_fails, run_at};

#[tokio::test]
async fn users_have_their_permissions_at_an_observer_until_they_are_removed() {
    let secured = Secured::start(&[]);
    secured.add_users();
    secured.set_password("bob", "secret");
    secured.administer("write secret v");
    let observer = secured.observer(&[]);
    let run = |who, command| run_at(&observer, who, command);

    assert!(run("alice", "write alice/a 1 --ttl 1h").status.success());
    assert!(secured.administer("history alice/a").contains("alice"));
    for command in ["write bob/a 1", "read secret", "read secret --level stale", "user list"] {
        assert_fails(&run("alice", command), "user alice may not");
    }
    for who in ["root", "admin"] {
        assert_eq!(stdout(&run(who, "read secret")), "v\n");
        assert_fails(&run(who, "write secret w"), "send this request to a machine");
        assert_fails(&run(who, "user grant alice root"), "send this request to a machine");
    }
    assert_fails(&run("machine", "write secret w"), "an observer may not");

    std::fs::create_dir(secured.certificates().join("nobody")).unwrap();
    let authority = secured.certificates().join("ca.pem");
    std::fs::copy(authority, secured.certificates().join("nobody/ca.pem")).unwrap();
    assert_fails(&run("nobody", "read secret --level stale"), "requires a login");
    let as_bob = |password| {
        let args = ["write", "bob/a", "1", "--user", "bob", "--tls", "quorate-certs/nobody"];
        observer.command(&args).env("QUORATE_PASSWORD", password).output().unwrap()
    };
    assert_fails(&as_bob("wrong"), "wrong user or password");
    assert!(as_bob("secret").status.success());

    let alice =
        quorate_harness::connect_as([&observer.address], secured.credentials("alice")).await;
    let alice = alice.unwrap();
    let now = alice
        .router()
        .query(Txn::get("alice/a"), ReadOptions::default())
        .await
        .unwrap()
        .result
        .revision;
    let mut changes = Changes::new(alice.router(), Range::prefix(&"alice/".into()), now);
    secured.administer("user remove alice");
    secured.administer("write alice/a 2");
    let ended = changes.next().await;
    assert!(matches!(ended, Err(Error::Refused(Refused::Denied(_)))), "{ended:?}");
    for command in ["write alice/a 3", "read alice/a", "read alice/a --level stale"] {
        assert_eq!(run("alice", command).status.code(), Some(3), "{command}");
    }
    assert_eq!(secured.administer("read secret"), "v\n");
}

#[tokio::test]
async fn an_observer_refuses_revoked_certificates_also_after_a_restart_without_its_cluster() {
    let mut secured = Secured::start(&[]);
    secured.add_users();
    secured.administer("write alice/a 1");
    let mut observer = secured.observer(&[]);
    let root = quorate_harness::connect_as([&observer.address], secured.credentials("root"))
        .await
        .unwrap();
    root.read("alice/a").await.unwrap();

    for who in ["root", "spare", "alice"] {
        secured.administer(&format!("certs revoke quorate-certs/{who}"));
    }
    let stale = "read alice/a --level stale --timeout 1s";
    wait_until("it has the list", || observer.status().is_some_and(|it| it.revoked.len() == 2));
    assert!(root.read("alice/a").await.is_err(), "the open connection has ended");
    assert!(run_at(&observer, "admin", "read alice/a").status.success());

    observer.stop();
    secured.fleet.kill(0);
    observer.start();
    assert_fails(&run_at(&observer, "root", stale), "revoked");
    assert_eq!(run_at(&observer, "alice", stale).status.code(), Some(3));
    assert_eq!(stdout(&run_at(&observer, "admin", stale)), "1\n");
}

#[test]
fn the_files_of_an_observer_are_read_with_tls() {
    let secured = Secured::start(&[]);
    secured.administer("write secret v");
    let observer = secured.observer(&[]);
    observer.wait_current();
    let exported = secured.administer(&format!("export - --from {}", observer.address));
    assert!(exported.contains("secret"), "{exported}");
}

#[test]
fn an_observer_whose_certificate_is_revoked_stops_and_keeps_its_data() {
    let secured = Secured::start(&[]);
    let mut observer = secured.observer(&[]);
    wait_until("it has a checkpoint", || observer.data.join("checkpoint").exists());
    secured.administer("certs revoke quorate-certs/observer");
    assert!(!observer.wait_ended().success());
    assert!(observer.log().contains("this process's certificate is revoked"));
    assert_fails(&observer.observe().output().unwrap(), "this process's certificate is revoked");
    assert!(observer.data.join("checkpoint").exists());

    std::fs::remove_dir_all(secured.certificates().join("observer")).unwrap();
    let issue = ["certs", "issue", "--observer", "observer"];
    let issued = quorate(secured.fleet.dir(), &issue).output().unwrap();
    assert!(issued.status.success(), "{}", stderr(&issued));
    observer.start();
    observer.wait_current();
}
